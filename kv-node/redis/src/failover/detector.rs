//! Decides from rounds of observations which events a node announces. It does no I/O and reads no clock.
//!
//! Invariants:
//! - Failures are counted in rounds, not in time, so a node that has stalled itself does not blame its peers.
//! - Rounds count only while some node is available, so a node that is cut off attracts no clients.
//! - A node is announced once when it stops being available, and once more if it then falls silent: it may have had to
//!   name itself in between.

use std::collections::BTreeMap;

use kv_proto::pb::redis::v1::RelayResponse;

use super::events::{Address, Event};

/// The number of consecutive rounds in which a node must fail before it is announced.
const FAILED_ROUNDS: u32 = 4;

/// What one round has shown about a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Observation {
    Available(Address),
    /// It responds, but is not ready, drains or is cut off from the majority.
    Unavailable(Address),
    /// It sends heartbeats, but the poll has failed, or it has an older build or no address to offer.
    Reachable,
    /// It sends heartbeats, but has not responded in time.
    Slow,
    Silent,
}

/// A round's observations by node ID. A missing node is silent.
pub(super) type Observations = BTreeMap<u64, Observation>;

impl Observation {
    pub(super) fn new(address: Option<Address>, is_available: bool) -> Self {
        address.map_or(Self::Reachable, if is_available { Self::Available } else { Self::Unavailable })
    }
}

impl From<&RelayResponse> for Observation {
    fn from(response: &RelayResponse) -> Self {
        Self::new(Address::parse(&response.address), response.is_ready)
    }
}

/// A peer that this node names as the primary.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Primary {
    pub(super) node: u64,
    pub(super) address: Address,
}

/// Returns the peer that `own` names as the primary: the one that it has `named` before, unless that has failed, or else
/// the next available one in the order of IDs. That order spreads the clients of different sentinels over the nodes.
pub(super) fn choose_peer(own: u64, named: Option<&Primary>, observations: &Observations) -> Option<Primary> {
    let available = |node: u64| {
        let Observation::Available(address) = observations.get(&node)? else { return None };
        Some(Primary { node, address: address.clone() })
    };
    let kept = named.and_then(|named| {
        let is_slow = observations.get(&named.node) == Some(&Observation::Slow);
        if is_slow { Some(named.clone()) } else { available(named.node) }
    });
    let peers = observations.range(own..).chain(observations.range(..own)).map(|(node, _)| *node);
    kept.or_else(|| peers.filter(|node| *node != own).find_map(available))
}

/// The state of a node as subscribers know it, from best to worst.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    #[default]
    Available,
    Unavailable,
    Silent,
}

#[derive(Default)]
struct History {
    address: Option<Address>,
    announced: Health,
    /// The number of consecutive rounds in which the node was worse than announced.
    failed_rounds: u32,
}

#[derive(Default)]
pub(super) struct Detector(BTreeMap<u64, History>);

impl Detector {
    /// Returns the events that follow from a round. `observations` includes `own`, which is the primary only if it
    /// has no `peer` to name.
    pub(super) fn observe(&mut self, own: u64, observations: &Observations, peer: Option<&Primary>) -> Vec<Event> {
        // Clients may already use any node of the first round, but none that appears later.
        let announced = if self.0.is_empty() { Health::Available } else { Health::Unavailable };
        for node in observations.keys() {
            self.0.entry(*node).or_insert(History { announced, ..History::default() });
        }
        let ((Some(Primary { address: primary, .. }), _) | (None, Some(Observation::Available(primary)))) =
            (peer, observations.get(&own))
        else {
            return Vec::new();
        };
        let mut events = Vec::new();
        self.0.retain(|node, history| {
            let observation = observations.get(node);
            let event = history.update(*node, observation.unwrap_or(&Observation::Silent), primary);
            events.extend(event.filter(|event| *node != own || matches!(event, Event::Failed { .. })));
            observation.is_some() || history.announced != Health::Silent
        });
        events
    }

    /// Records that `own` is stopping. Returns whether subscribers do not know yet that it is unavailable.
    pub(super) fn leave(&mut self, own: u64) -> bool {
        std::mem::replace(&mut self.0.entry(own).or_default().announced, Health::Unavailable) == Health::Available
    }
}

impl History {
    fn update(&mut self, node: u64, observation: &Observation, primary: &Address) -> Option<Event> {
        if let Observation::Available(address) | Observation::Unavailable(address) = observation {
            self.address = Some(address.clone());
        }
        let health = match observation {
            Observation::Available(_) => Health::Available,
            Observation::Unavailable(_) => Health::Unavailable,
            Observation::Reachable | Observation::Slow => self.announced.min(Health::Unavailable),
            Observation::Silent => Health::Silent,
        };
        if health > self.announced && self.failed_rounds + 1 < FAILED_ROUNDS {
            self.failed_rounds += 1;
            return None;
        }
        self.failed_rounds = 0;
        let before = std::mem::replace(&mut self.announced, health);
        if health > before {
            return Some(Event::Failed { address: self.address.clone(), primary: primary.clone() });
        }
        let has_joined = health == Health::Available && before != Health::Available;
        let address = self.address.as_ref().filter(|_| has_joined)?;
        Some(Event::Joined { node, address: address.clone(), primary: primary.clone() })
    }
}

#[cfg(test)]
mod tests;
