//! Faults that test the hint of a closed connection: false resets of a live leader, and crashes with and without it.
//!
//! Not here: closing the connections (network); a false reset that the followers are sure to believe (scenarios).

use std::ops::Range;

use kv_node::catalog::view::layout;
use kv_proto::ids::{KeyspaceId, ShardId};
use kv_proto::keys;
use kv_workloads::registry::lease_reads;
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use turmoil::Sim;

use super::network::{Outage, Route};
use super::{End, Faults};
use crate::node::name;

/// From less than a round trip to more than an election timeout.
const OUTAGE_MS: Range<u64> = 1..1_500;

/// The connections of a leader that a false reset closes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ResetScope {
    OneFollower,
    Peers,
    PeersAndClients,
}

impl Faults {
    /// Resets connections of a random leader. Returns false if there is none.
    pub(super) fn begin_reset(&mut self, scope: ResetScope, now: u64) -> bool {
        let Some((leader, shard)) = self.leader() else { return false };
        let until = now + self.rng.random_range(OUTAGE_MS);
        self.reset(leader, shard, scope, until)
    }

    /// Resets the connections in both directions. Returns false if the scope has none.
    pub(super) fn reset(&mut self, leader: usize, shard: ShardId, scope: ResetScope, until: u64) -> bool {
        let outage = Outage { until, refuses: self.rng.random_bool(0.5) };
        let mut peers: Vec<usize> = (0..self.world.plan.nodes).filter(|node| *node != leader).collect();
        match scope {
            ResetScope::OneFollower => {
                peers.retain(|node| self.has_replica(*node, shard));
                peers = peers.into_iter().choose(&mut self.rng).into_iter().collect();
            }
            ResetScope::Peers => {}
            ResetScope::PeersAndClients => self.network.reset(Route { from: None, to: leader }, outage),
        }
        for peer in &peers {
            self.network.reset(Route { from: Some(*peer), to: leader }, outage);
            self.network.reset(Route { from: Some(leader), to: *peer }, outage);
        }
        !peers.is_empty()
    }

    pub(super) fn has_replica(&self, node: usize, shard: ShardId) -> bool {
        let shared = self.world.state.lock().machine_states.get(node).and_then(|machine| machine.shared.upgrade());
        shared.is_some_and(|shared| shared.host.replicas().into_iter().any(|replica| replica.shard() == shard))
    }

    /// The machine and the shard that serve the key of the workload `lease_reads`. `None` unless one replica leads it.
    pub(super) fn leader_of_lease_reads(&self) -> Option<(usize, ShardId)> {
        let view = self.world.catalog()?;
        let keyspace = view.keyspace(self.world.plan.keyspace())?;
        let key = keys::encode(KeyspaceId(keyspace.keyspace_id), layout(keyspace), lease_reads::KEY.as_bytes());
        let shard = view.shard_of_key(&key)?.id();
        let mut leaders = self.world.leaders().into_iter().filter(|(_, led)| *led == shard);
        leaders.next().filter(|_| leaders.next().is_none())
    }

    /// Crashes a node, and starts it after a time in this range.
    ///
    /// In turmoil, a crash closes the connections and leaves new ones unanswered, as the end of a container does. Seeds
    /// with resets also have the end of a process, whose machine refuses connections, and a silent power cut.
    pub(super) fn crash_for(&mut self, sim: &mut Sim<'_>, node: usize, now: u64, downtime_ms: Range<u64>) {
        let until = now + self.rng.random_range(downtime_ms);
        // Releasing a link would disturb a scenario that holds it.
        if self.world.plan.has_resets() && self.act.is_none() {
            match self.rng.random_range(0..3) {
                0 => {
                    for from in (0..self.world.plan.nodes).map(Some).chain([None]) {
                        self.network.reset(Route { from, to: node }, Outage { until, refuses: true });
                    }
                }
                1 => {
                    for other in self.everyone().into_iter().filter(|other| *other != name(node)) {
                        sim.hold(name(node), other.as_str());
                        self.end_at(until, End::Release(name(node), other));
                    }
                }
                _ => {}
            }
        }
        self.crash(sim, node);
        self.end_at(until, End::Start(node));
    }
}
