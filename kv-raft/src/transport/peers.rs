//! Tracks each peer node's liveness, round trip time, sync time, write rates and clock offset. Hibernated shards rely
//! on this instead of their own heartbeats.
//!
//! Invariants: a node is alive only if it sent a message within the liveness timeout; each process has its own
//! incarnation number, so even a quick restart is detected; one process at a time represents a node, and others are
//! ignored.
//!
//! Not here: sending messages (`link`, `service`); rejecting outdated data directories (`starts`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kv_proto::ids::NodeId;
use kv_proto::pb::raft::v1::Hello;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;

use super::congestion::Congestion;
use super::suspicion::{ConnectionEvent, Suspicion};
use crate::clock::{ClockSample, Reading, millis, signed};
use crate::flow::WriteRates;

/// The live nodes with their incarnations.
pub type Alive = BTreeMap<NodeId, u64>;

/// This node's view of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerState {
    /// The node.
    pub node: NodeId,
    /// Whether our link to it is up.
    pub connected: bool,
    /// The time since the peer's last message, or `None` if it never sent one.
    pub last_heard: Option<Duration>,
    /// By how much its wall clock is ahead of ours, in milliseconds, give or take a round trip.
    pub clock_offset_ms: i64,
    /// Whether the offset was measured with the peer's current process.
    pub is_clock_compared: bool,
    /// The smoothed round trip time, which falls immediately and rises slowly. `None` until it is measured.
    pub round_trip: Option<Duration>,
    /// Identifies the peer's process. 0 if unknown.
    pub incarnation: u64,
}

/// The shared state of one peer, which its links and streams update.
pub(super) struct PeerCell {
    origin: Instant,
    /// Milliseconds since `origin`, plus one; 0 is never.
    heard: AtomicU64,
    offset_ms: AtomicI64,
    is_compared: AtomicBool,
    /// The latest clock sample of the current process, and when it was taken.
    sample: Mutex<Option<(ClockSample, Instant)>>,
    /// Signals the first clock measurement of a process.
    compared: watch::Sender<()>,
    /// Microseconds; 0 if it was not measured.
    round_trip: AtomicU64,
    /// The node's current process. Changed only under the `suspicion` lock.
    incarnation: AtomicU64,
    suspicion: Mutex<Suspicion>,
    suspects: watch::Sender<()>,
    connected: AtomicBool,
    full: AtomicBool,
    free_bytes: AtomicU64,
    /// The sync time of its log, as it last reported it.
    sync_ms: AtomicU64,
    rates: Mutex<WriteRates>,
    /// Of the stream from the peer.
    pub(super) congestion: Congestion,
    /// The highest feature level that the peer supports, or 0 if unknown.
    known_level: AtomicU32,
}

/// A longer round trip raises the estimate by 1/N of the difference, because a brief stall says nothing about the
/// network.
const ROUND_TRIP_SMOOTHING: u64 = 8;

/// Registers a stream of an accepted process until it is dropped.
pub(super) struct PeerStreamGuard {
    cell: Arc<PeerCell>,
    incarnation: u64,
}

impl PeerStreamGuard {
    /// Returns false once another process has replaced this one.
    pub(super) fn is_current(&self) -> bool {
        self.cell.incarnation.load(Ordering::Relaxed) == self.incarnation
    }

    pub(super) fn incarnation(&self) -> u64 {
        self.incarnation
    }

    pub(super) fn cell(&self) -> &PeerCell {
        &self.cell
    }
}

impl Drop for PeerStreamGuard {
    fn drop(&mut self) {
        let mut suspicion = self.cell.suspicion.lock();
        if self.is_current() {
            self.cell.record_in(&mut suspicion, ConnectionEvent::StreamClosed);
        }
    }
}

impl PeerCell {
    /// Returns whether a different process is live as this node, with an open stream and recent messages.
    pub(super) fn is_taken(&self, incarnation: u64, silence: Duration) -> bool {
        self.is_taken_with(&self.suspicion.lock(), incarnation, silence)
    }

    fn is_taken_with(&self, suspicion: &Suspicion, incarnation: u64, silence: Duration) -> bool {
        let is_other = self.incarnation.load(Ordering::Relaxed) != incarnation;
        is_other && suspicion.has_streams() && self.is_alive(silence)
    }

    /// Returns whether `incarnation` is the node's current process, or no process is known.
    pub(super) fn may_be(&self, incarnation: u64) -> bool {
        let current = self.incarnation.load(Ordering::Relaxed);
        current == 0 || current == incarnation
    }

    /// Registers a stream and makes its process the current one. Returns `None` if another process is live as this
    /// node.
    pub(super) fn enter(self: &Arc<Self>, incarnation: u64, silence: Duration) -> Option<PeerStreamGuard> {
        let mut suspicion = self.suspicion.lock();
        if self.is_taken_with(&suspicion, incarnation, silence) {
            return None;
        }
        let is_new_process = self.incarnation.swap(incarnation, Ordering::Relaxed) != incarnation;
        self.record_in(&mut suspicion, ConnectionEvent::StreamOpened { is_new_process });
        if is_new_process {
            // The level is unknown until the new process reports it.
            self.set_known_level(0);
            self.is_compared.store(false, Ordering::Release);
            *self.sample.lock() = None;
        }
        drop(suspicion);
        self.heard();
        Some(PeerStreamGuard { cell: Arc::clone(self), incarnation })
    }

    pub(super) fn record(&self, event: ConnectionEvent) {
        self.record_in(&mut self.suspicion.lock(), event);
    }

    fn record_in(&self, suspicion: &mut Suspicion, event: ConnectionEvent) {
        if suspicion.record(event, Instant::now()) {
            self.suspects.send_replace(());
        }
    }

    pub(super) fn heard(&self) {
        let now = u64::try_from(self.origin.elapsed().as_millis()).unwrap_or(u64::MAX - 1);
        self.heard.fetch_max(now + 1, Ordering::Relaxed);
    }

    /// Records the clocks that the peer reports in an answer; `own` was read when the answer arrived.
    pub(super) fn measured_clock(&self, hello: &Hello, own: Reading, round_trip: Duration) {
        self.measured_offset(hello.wall_ms, own.wall_ms, round_trip);
        let wall = own.wall_origin().saturating_add(self.offset_ms.load(Ordering::Relaxed));
        let correction_ms = signed(hello.confirmed_ms) - signed(hello.wall_ms);
        let confirmed = (hello.confirmed_ms != 0).then_some(wall.saturating_add(correction_ms));
        let previous = self.sample.lock().replace((ClockSample { wall, confirmed }, Instant::now()));
        if previous.is_none() {
            self.compared.send_replace(());
        }
    }

    /// Updates the clock offset. The peer read its clock at some point of the round trip, so the estimate moves only as
    /// far as the response disproves it. A stall thus does not look like clock skew.
    fn measured_offset(&self, peer_wall_ms: u64, own_wall_ms: u64, round_trip: Duration) {
        let least = signed(peer_wall_ms) - signed(own_wall_ms);
        let most = least + signed(millis(round_trip));
        self.offset_ms.store(self.offset_ms.load(Ordering::Relaxed).clamp(least, most), Ordering::Relaxed);
        self.is_compared.store(true, Ordering::Release);
    }

    pub(super) fn measured_round_trip(&self, round_trip: Duration) {
        let now = u64::try_from(round_trip.as_micros()).unwrap_or(u64::MAX).max(1);
        let before = self.round_trip.load(Ordering::Relaxed);
        let rises = before > 0 && now > before;
        let next = if rises { before + (now - before).div_ceil(ROUND_TRIP_SMOOTHING) } else { now };
        self.round_trip.store(next, Ordering::Relaxed);
    }

    pub(super) fn round_trip(&self) -> Option<Duration> {
        Some(self.round_trip.load(Ordering::Relaxed)).filter(|micros| *micros > 0).map(Duration::from_micros)
    }

    pub(super) fn set_connected(&self, connected: bool) {
        self.connected.store(connected, Ordering::Relaxed);
    }

    pub(super) fn set_disk(&self, full: bool, free_bytes: u64) {
        self.full.store(full, Ordering::Relaxed);
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
    }

    pub(super) fn set_sync_ms(&self, sync_ms: u64) {
        self.sync_ms.store(sync_ms, Ordering::Relaxed);
    }

    pub(super) fn set_known_level(&self, level: u32) {
        self.known_level.store(level, Ordering::Relaxed);
    }

    fn is_alive(&self, silence: Duration) -> bool {
        self.last_heard().is_some_and(|heard| heard <= silence)
    }

    fn last_heard(&self) -> Option<Duration> {
        let heard = self.heard.load(Ordering::Relaxed).checked_sub(1)?;
        Some(self.origin.elapsed().saturating_sub(Duration::from_millis(heard)))
    }
}

/// The state of all peers.
pub(super) struct Peers {
    origin: Instant,
    cells: RwLock<HashMap<NodeId, Arc<PeerCell>>>,
    alive: watch::Sender<Alive>,
    suspects: watch::Sender<()>,
    compared: watch::Sender<()>,
    /// The longest round trip to a live node, in microseconds.
    farthest: AtomicU64,
    own_rates: Mutex<WriteRates>,
    /// Whether this node or a live peer limits regular writes. A race with [`Peers::sweep`] lasts for one heartbeat.
    is_any_paced: AtomicBool,
}

impl Peers {
    pub(super) fn new() -> Self {
        let origin = Instant::now();
        let cells = RwLock::default();
        let (alive, suspects, compared, farthest, own_rates, is_any_paced) = Default::default();
        Self { origin, cells, alive, suspects, compared, farthest, own_rates, is_any_paced }
    }

    /// The clock by which round trips are measured, in microseconds; never 0.
    pub(super) fn now_us(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX - 1) + 1
    }

    /// The longest round trip to a live node; zero if none was measured.
    pub(super) fn farthest(&self) -> Duration {
        Duration::from_micros(self.farthest.load(Ordering::Relaxed))
    }

    pub(super) fn cell(&self, node: NodeId) -> Arc<PeerCell> {
        if let Some(cell) = self.cells.read().get(&node) {
            return Arc::clone(cell);
        }
        let new = || PeerCell {
            origin: self.origin,
            heard: AtomicU64::new(0),
            offset_ms: AtomicI64::new(0),
            is_compared: AtomicBool::new(false),
            sample: Mutex::new(None),
            compared: self.compared.clone(),
            round_trip: AtomicU64::new(0),
            incarnation: AtomicU64::new(0),
            suspicion: Mutex::default(),
            suspects: self.suspects.clone(),
            connected: AtomicBool::new(false),
            full: AtomicBool::new(false),
            free_bytes: AtomicU64::new(0),
            sync_ms: AtomicU64::new(0),
            rates: Mutex::default(),
            congestion: Congestion::default(),
            known_level: AtomicU32::new(0),
        };
        Arc::clone(self.cells.write().entry(node).or_insert_with(|| Arc::new(new())))
    }

    /// Returns whether a different process is live as `node`.
    pub(super) fn is_taken(&self, node: NodeId, incarnation: u64, silence: Duration) -> bool {
        self.cells.read().get(&node).is_some_and(|cell| cell.is_taken(incarnation, silence))
    }

    pub(super) fn is_suspected(&self, node: NodeId) -> bool {
        self.cells.read().get(&node).is_some_and(|cell| cell.suspicion.lock().is_suspected())
    }

    pub(super) fn has_streams(&self, node: NodeId) -> bool {
        self.cells.read().get(&node).is_some_and(|cell| cell.suspicion.lock().has_streams())
    }

    pub(super) fn watch_suspects(&self) -> watch::Receiver<()> {
        self.suspects.subscribe()
    }

    pub(super) fn forget(&self, node: NodeId) {
        self.cells.write().remove(&node);
    }

    pub(super) fn last_heard(&self, node: NodeId) -> Option<Duration> {
        self.cells.read().get(&node)?.last_heard()
    }

    pub(super) fn known_level(&self, node: NodeId) -> Option<u32> {
        let known = self.cells.read().get(&node)?.known_level.load(Ordering::Relaxed);
        (known > 0).then_some(known)
    }

    /// Returns the free disk space that the node last reported, or 0.
    pub(super) fn free_bytes(&self, node: NodeId) -> u64 {
        self.cells.read().get(&node).map_or(0, |cell| cell.free_bytes.load(Ordering::Relaxed))
    }

    /// Returns whether the node last reported a nearly full disk.
    pub(super) fn is_full(&self, node: NodeId) -> bool {
        self.cells.read().get(&node).is_some_and(|cell| cell.full.load(Ordering::Relaxed))
    }

    pub(super) fn round_trip(&self, node: NodeId, silence: Duration) -> Option<Duration> {
        let cells = self.cells.read();
        let cell = cells.get(&node)?;
        cell.round_trip().filter(|_| cell.is_alive(silence))
    }

    pub(super) fn sync_time(&self, node: NodeId) -> Option<Duration> {
        self.cells.read().get(&node).map(|cell| Duration::from_millis(cell.sync_ms.load(Ordering::Relaxed)))
    }

    /// Returns the longest sync time of the awaited nodes that have sent a message within `silence`.
    pub(super) fn slowest_sync_time(&self, silence: Duration, is_awaited: impl Fn(NodeId) -> bool) -> Duration {
        let cells = self.cells.read();
        let alive = cells.iter().filter(|(node, cell)| cell.is_alive(silence) && is_awaited(**node));
        Duration::from_millis(alive.map(|(_, cell)| cell.sync_ms.load(Ordering::Relaxed)).max().unwrap_or(0))
    }

    pub(super) fn is_congested(&self, node: NodeId, within: Duration) -> bool {
        self.cells.read().get(&node).is_some_and(|cell| cell.congestion.was_within(within))
    }

    pub(super) fn own_rates(&self) -> WriteRates {
        *self.own_rates.lock()
    }

    pub(super) fn rates(&self, node: NodeId, silence: Duration) -> Option<WriteRates> {
        self.cells.read().get(&node).filter(|cell| cell.is_alive(silence)).map(|cell| *cell.rates.lock())
    }

    /// Records the write rates of a peer, or with `None` of this node.
    pub(super) fn set_rates(&self, peer: Option<&PeerCell>, rates: WriteRates) {
        *peer.map_or(&self.own_rates, |cell| &cell.rates).lock() = rates;
        if rates.regular.is_some() {
            self.is_any_paced.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn is_any_paced(&self) -> bool {
        self.is_any_paced.load(Ordering::Relaxed)
    }

    /// All nodes, in order of their id.
    pub(super) fn states(&self) -> Vec<PeerState> {
        let mut states: Vec<_> = self
            .cells
            .read()
            .iter()
            .map(|(node, cell)| PeerState {
                node: *node,
                connected: cell.connected.load(Ordering::Relaxed),
                last_heard: cell.last_heard(),
                // Read before the offset, which is written before it.
                is_clock_compared: cell.is_compared.load(Ordering::Acquire),
                clock_offset_ms: cell.offset_ms.load(Ordering::Relaxed),
                round_trip: cell.round_trip(),
                incarnation: cell.incarnation.load(Ordering::Relaxed),
            })
            .collect();
        states.sort_by_key(|state| state.node);
        states
    }

    /// The clock samples that are younger than `age_max`, in no particular order.
    pub(super) fn clock_samples(&self, age_max: Duration) -> Vec<ClockSample> {
        let cells = self.cells.read();
        let samples = cells.values().filter_map(|cell| *cell.sample.lock());
        samples.filter(|(_, taken)| taken.elapsed() < age_max).map(|(sample, _)| sample).collect()
    }

    /// Publishes changes to the set of live nodes, and updates the longest round trip.
    pub(super) fn sweep(&self, silence: Duration) {
        let mut states = self.states();
        states.retain(|state| state.last_heard.is_some_and(|heard| heard <= silence));
        if self.is_any_paced() {
            let of_peers = states.iter().filter_map(|state| self.rates(state.node, silence));
            let is_any_paced = of_peers.chain([self.own_rates()]).any(|rates| rates.regular.is_some());
            self.is_any_paced.store(is_any_paced, Ordering::Relaxed);
        }
        let farthest = states.iter().filter_map(|state| state.round_trip).max().unwrap_or_default();
        self.farthest.store(u64::try_from(farthest.as_micros()).unwrap_or(u64::MAX), Ordering::Relaxed);
        let alive: Alive = states.into_iter().map(|state| (state.node, state.incarnation)).collect();
        self.alive.send_if_modified(|published| {
            let changed = *published != alive;
            if changed {
                *published = alive;
            }
            changed
        });
    }

    pub(super) fn watch(&self) -> watch::Receiver<Alive> {
        self.alive.subscribe()
    }

    pub(super) fn watch_compared(&self) -> watch::Receiver<()> {
        self.compared.subscribe()
    }

    /// Whether a node's clock is further from ours than `apart_ms`, unless those of most live nodes are.
    pub(super) fn is_clock_off(&self, node: NodeId, apart_ms: u64, silence: Duration) -> bool {
        let mut others = self.states();
        others.retain(|state| state.is_clock_compared && state.last_heard.is_some_and(|heard| heard <= silence));
        let (far, near): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|state| state.clock_offset_ms.unsigned_abs() > apart_ms);
        near.len() + 1 >= far.len() && far.iter().any(|state| state.node == node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENCE: Duration = Duration::from_secs(60);

    #[test]
    fn a_second_process_is_accepted_as_the_node_only_after_the_first_ends_or_is_silent() {
        let peers = Peers::new();
        let cell = peers.cell(NodeId(2));
        let (link, stream) = (cell.enter(7, SILENCE).unwrap(), cell.enter(7, SILENCE).unwrap());
        assert!(cell.is_taken(8, SILENCE) && cell.enter(8, SILENCE).is_none());
        drop(link);
        assert!(cell.enter(8, SILENCE).is_none(), "its other stream goes on");
        assert!(!cell.is_taken(7, SILENCE) && stream.is_current());
        drop(stream);
        let second = cell.enter(8, SILENCE).unwrap();
        assert!(cell.is_taken(7, SILENCE));
        std::thread::sleep(Duration::from_millis(2));
        let third = cell.enter(9, Duration::ZERO).unwrap();
        assert!(!second.is_current() && third.is_current(), "what the silent one still says does not count");
        drop(second);
        assert!(cell.is_taken(7, SILENCE), "the streams of one that was replaced are not those of the next");
    }

    #[test]
    fn a_node_is_alive_while_it_is_heard_and_a_restart_shows_as_another_incarnation() {
        let peers = Peers::new();
        let watch = peers.watch();
        peers.sweep(Duration::from_secs(60));
        assert!(watch.borrow().is_empty());
        let life = peers.cell(NodeId(2)).enter(7, SILENCE).unwrap();
        peers.sweep(Duration::from_secs(60));
        assert_eq!(*watch.borrow(), Alive::from([(NodeId(2), 7)]));
        drop(life);
        let _life = peers.cell(NodeId(2)).enter(8, SILENCE).unwrap();
        peers.sweep(Duration::from_secs(60));
        assert_eq!(*watch.borrow(), Alive::from([(NodeId(2), 8)]));
        peers.forget(NodeId(2));
        peers.sweep(Duration::from_secs(60));
        assert!(watch.borrow().is_empty());
    }

    #[test]
    fn a_peer_limits_writes_only_while_it_is_alive() {
        let (peers, rates) = (Peers::new(), WriteRates::from_wire([2000, 1000]));
        let cell = peers.cell(NodeId(2));
        cell.heard();
        peers.set_rates(Some(&*cell), rates);
        peers.sweep(SILENCE);
        assert_eq!((peers.rates(NodeId(2), SILENCE), peers.is_any_paced()), (Some(rates), true));

        while cell.is_alive(Duration::ZERO) {
            std::thread::yield_now();
        }
        peers.sweep(Duration::ZERO);
        assert_eq!((peers.rates(NodeId(2), Duration::ZERO), peers.is_any_paced()), (None, false));

        peers.set_rates(None, rates);
        peers.sweep(Duration::ZERO);
        assert!(peers.is_any_paced(), "this node's own rates need no live peer");
    }

    #[test]
    fn a_peer_clock_is_skewed_unless_most_peers_differ_from_the_local_clock() {
        let is_first_off = |offsets: &[u64]| {
            let peers = Peers::new();
            for (node, offset) in (2..).zip(offsets) {
                peers.cell(NodeId(node)).heard();
                peers.cell(NodeId(node)).measured_offset(*offset, 0, Duration::ZERO);
            }
            peers.is_clock_off(NodeId(2), 1000, SILENCE)
        };
        assert!(is_first_off(&[5000, 10]) && is_first_off(&[5000, 5000, 10, 10]));
        assert!(!is_first_off(&[10, 5000]) && !is_first_off(&[1000, 10]));
        assert!(is_first_off(&[5000]), "either may be right, and ours has stamped so far");
        assert!(!is_first_off(&[5000, 5000]) && !is_first_off(&[5000, 5000, 5000, 10]), "ours is off");
    }

    #[test]
    fn clock_skew_counts_only_as_far_as_a_response_proves_it() {
        let peers = Peers::new();
        let measured = |peer_ms, own_ms, round_trip_ms| {
            peers.cell(NodeId(2)).measured_offset(peer_ms, own_ms, Duration::from_millis(round_trip_ms));
            peers.states()[0].clock_offset_ms
        };
        assert_eq!(measured(1000, 4000, 3001), 0, "this end stood still");
        assert_eq!(measured(4000, 4000, 3001), 0, "the other one did");
        assert_eq!(measured(1900, 1000, 20), 900);
        assert_eq!(measured(1900, 4000, 3020), 900, "a slow answer does not acquit either");
        assert_eq!(measured(300, 1000, 20), -680);
    }

    #[test]
    fn a_clock_sample_is_independent_of_the_own_wall_clock_and_ends_with_its_process() {
        let peers = Peers::new();
        let cell = peers.cell(NodeId(2));
        let life = cell.enter(7, SILENCE).unwrap();
        for (own_wall_ms, confirmed_ms, confirmed) in [(5000, 0, None), (9_000_000, 8000, Some(7900))] {
            let hello = Hello { wall_ms: 5000, confirmed_ms, ..Hello::default() };
            cell.measured_clock(&hello, Reading { wall_ms: own_wall_ms, elapsed_ms: 100 }, Duration::ZERO);
            assert_eq!(peers.clock_samples(SILENCE), [ClockSample { wall: 4900, confirmed }]);
        }
        assert_eq!(peers.clock_samples(Duration::ZERO), []);
        drop(life);
        let _life = cell.enter(8, SILENCE).unwrap();
        assert_eq!(peers.clock_samples(SILENCE), []);
    }

    #[test]
    fn the_round_trip_estimate_follows_lasting_changes_and_ignores_spikes() {
        let peers = Peers::new();
        let cell = peers.cell(NodeId(2));
        let measured = |ms| {
            cell.measured_round_trip(Duration::from_millis(ms));
            cell.round_trip().unwrap().as_millis()
        };
        assert_eq!((cell.round_trip(), peers.farthest()), (None, Duration::ZERO));
        assert_eq!(measured(10), 10);
        assert!(measured(400) < 60, "one end was busy for a moment");
        assert_eq!(measured(10), 10);
        let stays: Vec<u128> = (1..=32).map(|_| measured(300)).collect();
        assert!(stays.last().unwrap() > &290, "a way that stays longer: {stays:?}");
        let _lives = cell.enter(7, Duration::from_secs(60)).unwrap();
        peers.sweep(Duration::from_secs(60));
        assert!(peers.farthest() > Duration::from_millis(290));
        peers.forget(NodeId(2));
        peers.sweep(Duration::from_secs(60));
        assert_eq!(peers.farthest(), Duration::ZERO, "nobody waits for a node that is gone");
    }
}
