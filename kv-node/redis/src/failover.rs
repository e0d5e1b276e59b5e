//! Failover for Sentinel clients. Every node accepts writes, so nodes need not agree on a primary. Each names a peer,
//! because some clients cling to their first sentinel, which must therefore outlive their primary. A sentinel cannot
//! know which node a client uses, so it announces the failure of any node, with the primary that it names.
//!
//! Invariants:
//! - Events go to local subscribers only. Clients subscribe at several nodes, and each node reports its own view.
//! - Replies and events name the same peer until it fails. go-redis closes its connections whenever the address changes.
//! - An available node names itself to a client that has reached it on another network than the one that it shares with its
//!   peers, such as through a port-forward. That client may be unable to reach a peer.
//! - A node polls its peers only while it has a subscriber to the events, or is asked for the primary. Both share their
//!   polls, so a peer gets fewer polls than heartbeats with the default settings.
//!
//! Not here: the SENTINEL commands (`commands::sentinel`); when a node counts as failed (`detector`).

mod detector;
mod events;

use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use kv_proto::glob::Glob;
use kv_proto::pb::redis::v1::{RelayRequest, RelayResponse};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use self::detector::{Detector, Observation, Observations, Primary, choose_peer};
pub(crate) use self::events::Address;
use self::events::{CHANNELS, Event};
use crate::channels::Channels;
use crate::client::SubscriptionKind;
use crate::node::{Availability, Node};

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A slower peer does not become the primary, but has not failed while it is reachable.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
/// How long announced failures are remembered without a subscriber. ioredis subscribes again after each event, and
/// would otherwise get the same event forever.
const HISTORY_TTL: Duration = Duration::from_secs(30);
/// How long a stopping node lets its clients move before it refuses connections.
const SHUTDOWN_DELAY: Duration = Duration::from_millis(250);

pub(crate) struct Failover {
    node: Arc<dyn Node>,
    settings: OnceLock<Settings>,
    state: Mutex<State>,
    /// The latest poll of the peers, and when it ended. It is locked during a poll.
    latest_poll: tokio::sync::Mutex<Option<(Instant, Observations)>>,
}

/// The properties of this node that do not change while it runs.
struct Settings {
    node: u64,
    names: Vec<String>,
    /// `None` without a port for standalone clients.
    address: Option<Address>,
    /// The address that other nodes may give to their clients, or empty.
    shared_address: String,
}

#[derive(Default)]
struct State {
    detector: Detector,
    /// The peer that the last reply or event named.
    named: Option<Primary>,
    /// Whether a reply has named this node for lack of a peer, and no event has sent its clients on.
    has_named_itself: bool,
    is_monitoring: bool,
    stopped_at: Option<Instant>,
}

impl State {
    /// Returns the events that follow from a round of observations, which includes this node.
    fn observe(&mut self, Settings { node: own, address, .. }: &Settings, observations: &Observations) -> Vec<Event> {
        let peer = choose_peer(*own, self.named.as_ref(), observations);
        let mut events = self.detector.observe(*own, observations, peer.as_ref());
        if let Some((peer, address)) = peer.as_ref().zip(address.as_ref())
            && std::mem::take(&mut self.has_named_itself)
        {
            events.push(Event::Moved { address: address.clone(), primary: peer.address.clone() });
        }
        // A brief stall causes no event, so it must not change later replies either.
        if !events.is_empty() {
            self.has_named_itself |= peer.is_none();
            self.named = peer;
        }
        events
    }
}

impl Failover {
    pub(crate) fn new(node: Arc<dyn Node>) -> Self {
        Self { node, settings: OnceLock::new(), state: Mutex::default(), latest_poll: tokio::sync::Mutex::default() }
    }

    fn settings(&self) -> &Settings {
        self.settings.get_or_init(|| {
            let node_info = self.node.node_info();
            let address = |listen| Address::new(listen, &node_info.host);
            let shared = node_info.listen.filter(|listen| is_shareable(*listen, &node_info.host));
            Settings {
                node: node_info.node,
                names: node_info.sentinel_names.clone(),
                address: node_info.listen.map(address),
                shared_address: shared.map(|listen| address(listen).to_string()).unwrap_or_default(),
            }
        })
    }

    /// Returns a response with the fields that peers poll. They are set only for a poll, which is an empty request.
    pub(crate) fn status(&self, request: &RelayRequest) -> RelayResponse {
        if *request != RelayRequest::default() {
            return RelayResponse::default();
        }
        RelayResponse {
            address: self.settings().shared_address.clone(),
            is_ready: self.node.availability() == Availability::Available,
            ..RelayResponse::default()
        }
    }

    /// Returns the peers that are worth a poll. All others count as silent.
    fn live_peers(&self) -> impl Iterator<Item = u64> {
        self.node.reachable_nodes().into_iter().filter(|peer| self.node.is_in_service(*peer))
    }

    async fn poll_peers(&self) -> Observations {
        let poll = |peer| async move {
            let observation = match timeout(POLL_TIMEOUT, self.node.relay(peer, RelayRequest::default())).await {
                Ok(response) => response.as_ref().map_or(Observation::Reachable, Observation::from),
                Err(_) => Observation::Slow,
            };
            (peer, observation)
        };
        let polls: Vec<_> = self.live_peers().map(poll).collect();
        join_all(polls).await.into_iter().collect()
    }

    /// Polls the peers, unless a poll has ended within [`POLL_INTERVAL`].
    async fn recent_poll(&self) -> Observations {
        let mut latest = self.latest_poll.lock().await;
        if let Some((_, peers)) = latest.as_ref().filter(|(ended, _)| ended.elapsed() < POLL_INTERVAL) {
            return self.live_peers().filter_map(|peer| Some((peer, peers.get(&peer)?.clone()))).collect();
        }
        let peers = self.poll_peers().await;
        *latest = Some((Instant::now(), peers.clone()));
        peers
    }

    /// Chooses the peer that replies name, from a recent poll.
    pub(crate) async fn update_named_peer(&self) {
        let peers = self.recent_poll().await;
        let own = self.settings().node;
        let mut state = self.state.lock();
        state.named = choose_peer(own, state.named.as_ref(), &peers);
    }

    /// Returns the ID and address of the peer that this node has last named, unless that peer is known to have failed.
    pub(crate) fn named_peer(&self) -> Option<(u64, Address)> {
        let Primary { node, address } = self.state.lock().named.clone()?;
        self.node.is_in_service(node).then_some((node, address))
    }

    /// Returns whether a client that has connected to `local` can be expected to reach the peers' addresses.
    pub(crate) fn reaches_peers(&self, local: SocketAddr) -> bool {
        Address::parse(&self.settings().shared_address).is_some_and(|shared| is_address_of(local.ip(), &shared.host))
    }

    /// Records that a reply names this node, so that subscribers are sent to a peer as soon as one is available.
    pub(crate) fn note_named_itself(&self) {
        self.state.lock().has_named_itself = true;
    }

    /// Returns whether the caller must now run [`Self::monitor`]. Call it after a client has subscribed.
    pub(crate) fn claim_monitor(&self, channels: &Channels) -> bool {
        let Settings { names, address, .. } = self.settings();
        let mut state = self.state.lock();
        if state.is_monitoring || names.is_empty() || address.is_none() || !has_subscribers(channels) {
            return false;
        }
        if state.stopped_at.is_some_and(|stopped_at| stopped_at.elapsed() > HISTORY_TTL) {
            state.detector = Detector::default();
        }
        state.is_monitoring = true;
        true
    }

    /// Polls the peers and announces changes, until no subscriber is left.
    pub(crate) async fn monitor(&self, channels: &Channels) {
        loop {
            let observations = self.observe().await;
            let events = self.state.lock().observe(self.settings(), &observations);
            let is_available = matches!(observations.get(&self.settings().node), Some(Observation::Available(_)));
            for event in &events {
                self.announce(channels, event, is_available);
            }
            sleep(POLL_INTERVAL).await;
            let mut state = self.state.lock();
            if !has_subscribers(channels) {
                state.is_monitoring = false;
                state.stopped_at = Some(Instant::now());
                return;
            }
        }
    }

    async fn observe(&self) -> Observations {
        let Settings { node, address, .. } = self.settings();
        let mut observations = self.recent_poll().await;
        // A client may use a node that failed just before this node began to poll.
        for peer in self.node.recently_reachable() {
            observations.entry(peer).or_insert(Observation::Silent);
        }
        let is_available = self.node.availability() == Availability::Available;
        observations.insert(*node, Observation::new(address.clone(), is_available));
        observations
    }

    /// Sends the subscribers to a peer, because this node is about to stop.
    pub(crate) async fn leave(&self, channels: &Channels) {
        if !self.state.lock().is_monitoring {
            return;
        }
        let Settings { node, address, .. } = self.settings();
        // A recent poll may name a peer that is stopping too, and no later event would correct that.
        let peers = self.poll_peers().await;
        let Some(primary) = choose_peer(*node, self.state.lock().named.as_ref(), &peers) else { return };
        if self.state.lock().detector.leave(*node) {
            self.announce(channels, &Event::Failed { address: address.clone(), primary: primary.address }, false);
            sleep(SHUTDOWN_DELAY).await;
        }
    }

    fn announce(&self, channels: &Channels, event: &Event, is_available: bool) {
        if let Event::Failed { address, primary } = event {
            let from = address.as_ref().map(Address::to_string);
            tracing::info!(from, to = %primary, "redirecting Sentinel clients");
        }
        for local in channels.sentinel_subscriber_addresses() {
            let own_event = event.with_primary(Address::new(local, ""));
            let stays = is_available && !self.reaches_peers(local);
            let Some(event) = (if stays { own_event.as_ref() } else { Some(event) }) else { continue };
            for (channel, payload) in self.settings().names.iter().flat_map(|name| event.messages(name)) {
                channels.deliver_sentinel_event(local, channel, payload);
            }
        }
    }
}

/// Returns whether a subscription receives any of the events.
pub(crate) fn receives_events(kind: SubscriptionKind, name: &[u8]) -> bool {
    match kind {
        SubscriptionKind::Channel => CHANNELS.iter().any(|channel| channel.as_bytes() == name),
        SubscriptionKind::Pattern => {
            let glob = Glob::new(name);
            CHANNELS.iter().any(|channel| glob.matches(channel.as_bytes()))
        }
        SubscriptionKind::Shard => false,
    }
}

fn has_subscribers(channels: &Channels) -> bool {
    CHANNELS.into_iter().any(|channel| channels.has_sentinel_subscribers(channel))
}

/// Returns whether the clients of other nodes can use this port. A loopback port serves only clusters on one machine.
fn is_shareable(listen: SocketAddr, advertised_host: &str) -> bool {
    let host = advertised_host.trim_matches(['[', ']']);
    !listen.ip().is_loopback() || host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

/// Returns whether `host` stands for this local IP address. A name is not resolved, and stands for all but loopback.
fn is_address_of(local: IpAddr, host: &str) -> bool {
    let local = local.to_canonical();
    match host.parse::<IpAddr>() {
        Ok(ip) => ip.to_canonical() == local,
        Err(_) => local.is_loopback() == (host == "localhost"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_forward_and_another_network_differ_from_the_shared_address() {
        let is_shared = |local: &str, host| is_address_of(local.parse().unwrap(), host);
        assert!(is_shared("::ffff:10.0.0.1", "10.0.0.1") && is_shared("10.0.0.1", "kv-0.kv"));
        assert!(is_shared("127.0.0.2", "127.0.0.2") && is_shared("::1", "localhost"));
        assert!(!is_shared("192.168.0.1", "10.0.0.1") && !is_shared("::ffff:127.0.0.1", "kv-0.kv"));
    }

    #[test]
    fn a_loopback_port_is_not_offered_to_the_clients_of_other_machines() {
        let shares = |listen: &str, host| is_shareable(listen.parse().unwrap(), host);
        assert!(shares("[::]:1", "kv-0.kv") && shares("10.0.0.1:1", "10.0.1.1"));
        assert!(shares("127.0.0.1:1", "localhost") && shares("[::1]:1", "[::1]"));
        assert!(!shares("127.0.0.1:1", "10.0.0.1") && !shares("[::1]:1", "kv-0.kv"));
    }
}
