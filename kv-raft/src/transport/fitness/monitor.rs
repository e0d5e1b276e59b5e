//! The failure detector for gray failures: decides from samples of a node's disk and links whether it is unfit. No I/O.
//!
//! | cause | condition |
//! |---|---|
//! | hung disk | one sync has run for [`Timing::hung_sync`], and ten times as long as the peers' usual sync |
//! | no inbound or outbound links | most peers have been heard on only one of their two links for three one-way timeouts |
//! | slow disk | for 30 s, the median sync has taken 250 ms, and ten times as long as the peers' usual sync |
//!
//! Invariants:
//! - a disk is judged only against those of live peers, so uniformly slow disks are fit. While sync times differ that much,
//!   idle nodes probe their disks, so no verdict rests on an old measurement;
//! - three nodes that are slow together are fit, because they may hold the only busy shard;
//! - a sample counts for at most two heartbeat intervals, so a stalled process does not find itself unfit;
//! - a node that has recovered is on probation for a minute, and twice as long after each relapse. Losing one link
//!   with most peers for one one-way timeout counts too, because the node's leaders resign then.
//!
//! Not here: taking the samples and publishing the verdict (`fitness`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_proto::ids::NodeId;
use kv_proto::pb::admin::v1::{UnfitCause, Unfitness};

use crate::clock::millis;
use crate::log_store::SyncSample;
use crate::timing::Timing;

/// A sync time is an outlier if it is at least [`SLOW_SYNC`], and this many times the one that it is compared with.
const OUTLIER_FACTOR: u32 = 10;
const SLOW_SYNC: Duration = Duration::from_millis(250);

/// A hung disk stays hung until its sync is no longer this many times slower than those of its peers.
const STILL_HUNG_FACTOR: u32 = 2;

/// A peer whose sync takes this many times [`Timing::hung_sync`] is hung rather than busy.
const BUSY_SYNC_FACTOR_MAX: u32 = 4;

/// How long a disk must be slow to be unfit, and fast again to recover.
const SLOW_PERIOD: Duration = Duration::from_secs(30);
const FAST_PERIOD: Duration = Duration::from_secs(5);

/// The one-way timeouts after which a node is cut off. Links that reconnect after a partition take less.
const CUT_OFF_TIMEOUTS: u32 = 3;

/// How long the other nodes may take to connect to a node that has just started, or joined.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);

const PROBATION_MIN: Duration = Duration::from_secs(60);
const PROBATION_MAX: Duration = Duration::from_secs(16 * 60);

/// A fault within this time after the end of a probation is a relapse.
const RELAPSE_WINDOW: Duration = Duration::from_secs(30 * 60);

/// A node's verdict on itself, as its heartbeats and its status report it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FitnessReport {
    /// `None` while the node is fit.
    pub unfitness: Option<Unfitness>,
    /// How much longer a node that has recovered must stay fit before it keeps leaderships again.
    pub probation_ms: u64,
}

/// The state of one peer at a sample.
#[derive(Clone, Copy, Debug)]
pub(super) struct PeerSample {
    pub(super) node: NodeId,
    /// Whether heartbeats arrive on the stream that the peer has opened, and on the one that this node has opened.
    pub(super) has_inbound: bool,
    pub(super) has_outbound: bool,
    /// Whether heartbeats may be waiting behind bulk data.
    pub(super) is_congested: bool,
    pub(super) round_trip: Duration,
    pub(super) sync_time: Duration,
}

impl PeerSample {
    fn is_heard(&self) -> bool {
        self.has_inbound || self.has_outbound
    }
}

/// The result of a sample.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Verdict {
    pub(super) report: FitnessReport,
    /// The peers with which only one link has worked for [`Timing::one_way_timeout`].
    pub(super) one_way: BTreeSet<NodeId>,
    /// Whether the log should sync every second even while it is idle.
    pub(super) wants_probes: bool,
}

/// A peer with which only one link has worked recently.
#[derive(Clone, Copy, Debug, Default)]
struct OneWay {
    /// Falls while the peer is not heard at all, so that a brief stall does not restart it.
    time: Duration,
    lacks_inbound: bool,
    /// Whether one link has failed while the other kept working. Otherwise the links may only be reconnecting.
    has_lost_link: bool,
}

/// One node's failure detector.
pub(in crate::transport) struct Monitor {
    timing: Timing,
    /// How long the sync in progress has been observed.
    hang: Duration,
    /// Rises up to [`SLOW_PERIOD`] while the disk is slow, and falls otherwise.
    slowness: Duration,
    one_way: BTreeMap<NodeId, OneWay>,
    /// The peers with both links at the last sample.
    two_way: BTreeSet<NodeId>,
    /// Whether this process has ever had links in both directions with a majority of the nodes.
    was_connected: bool,
    cause: Option<UnfitCause>,
    /// Whether the node has a cause, or has lost links and will have one if that lasts.
    has_fault: bool,
    /// The time since the node became unfit or fit, or since a fault began or ended.
    since_change: Duration,
    /// The probation that follows the latest fault. Zero before the first.
    probation: Duration,
}

fn is_outlier(sync_time: Duration, usual: Duration) -> bool {
    sync_time >= SLOW_SYNC && sync_time >= usual * OUTLIER_FACTOR
}

/// Returns the sync time that a disk is compared with, or `None` without live peers. It is that of the second slowest
/// peer that may be merely busy, because idle peers only sync small probes, and at least the peers' median.
fn usual_sync_time(peers: &[PeerSample], hung_sync: Duration) -> Option<Duration> {
    let mut times: Vec<_> = peers.iter().filter(|peer| peer.is_heard()).map(|peer| peer.sync_time).collect();
    times.sort_unstable();
    let median = times.get(times.len().saturating_sub(1) / 2).copied()?;
    let busy = times.iter().rev().skip(1).copied().find(|time| *time < hung_sync * BUSY_SYNC_FACTOR_MAX);
    Some(median.max(busy.unwrap_or_default()))
}

impl Monitor {
    pub(in crate::transport) fn new(timing: Timing) -> Self {
        let (hang, slowness, one_way, two_way, since_change, probation) = Default::default();
        Self {
            timing,
            hang,
            slowness,
            one_way,
            two_way,
            was_connected: false,
            cause: None,
            has_fault: false,
            since_change,
            probation,
        }
    }

    /// Processes a sample that was taken `elapsed` after the previous one.
    pub(super) fn observe(&mut self, elapsed: Duration, disk: SyncSample, peers: &[PeerSample]) -> Verdict {
        let observed = elapsed.min(self.timing.heartbeat * 2);
        let usual = usual_sync_time(peers, self.timing.hung_sync());
        let is_hung = self.is_hung(observed, disk, usual);
        let is_slow = self.is_slow(observed, usual.is_some_and(|usual| is_outlier(disk.median, usual)));
        self.follow_links(observed, peers);
        let link_fault = self.link_fault(peers);
        let hung = is_hung.then_some(UnfitCause::HungDisk);
        let cause = hung.or(link_fault).or(is_slow.then_some(UnfitCause::SlowDisk));
        let has_fault = cause.is_some() || self.has_lost_most_links(peers);
        self.set_cause(elapsed, cause, has_fault);

        let is_suspect = usual.is_some_and(|usual| is_outlier(disk.estimate.max(disk.median), usual));
        let is_witness = peers.iter().any(|peer| peer.is_heard() && is_outlier(peer.sync_time, disk.estimate));
        let one_way =
            peers.iter().filter(|peer| self.one_way_time(peer) >= self.timing.one_way_timeout(peer.round_trip));
        Verdict {
            report: self.report(disk),
            one_way: one_way.map(|peer| peer.node).collect(),
            wants_probes: is_suspect || is_witness || is_hung,
        }
    }

    fn is_hung(&mut self, observed: Duration, disk: SyncSample, usual: Option<Duration>) -> bool {
        self.hang = (self.hang + observed).min(disk.in_progress);
        let limit = self.timing.hung_sync();
        if self.cause == Some(UnfitCause::HungDisk) {
            // A disk whose syncs each take that long does not recover between them.
            disk.estimate >= limit && usual.is_none_or(|usual| disk.estimate >= usual * STILL_HUNG_FACTOR)
        } else {
            self.hang >= limit && usual.is_some_and(|usual| is_outlier(self.hang, usual))
        }
    }

    fn is_slow(&mut self, observed: Duration, is_slow_now: bool) -> bool {
        self.slowness = if is_slow_now {
            (self.slowness + observed).min(SLOW_PERIOD)
        } else {
            self.slowness.saturating_sub(observed)
        };
        let margin = if self.cause == Some(UnfitCause::SlowDisk) { FAST_PERIOD } else { Duration::ZERO };
        self.slowness + margin >= SLOW_PERIOD
    }

    fn follow_links(&mut self, observed: Duration, peers: &[PeerSample]) {
        let before = std::mem::take(&mut self.one_way);
        for peer in peers.iter().filter(|peer| !(peer.has_inbound && peer.has_outbound)) {
            let mut state = before.get(&peer.node).copied().unwrap_or_default();
            state.has_lost_link = peer.is_heard() && (state.has_lost_link || self.two_way.contains(&peer.node));
            if !peer.is_heard() {
                state.time = state.time.saturating_sub(observed);
            } else if !peer.is_congested {
                let time_max = self.cut_off_timeout(peer) + self.timing.one_way_timeout(peer.round_trip);
                state =
                    OneWay { time: (state.time + observed).min(time_max), lacks_inbound: !peer.has_inbound, ..state };
            }
            self.one_way.insert(peer.node, state);
        }
        self.two_way =
            peers.iter().filter(|peer| peer.has_inbound && peer.has_outbound).map(|peer| peer.node).collect();
    }

    fn one_way_time(&self, peer: &PeerSample) -> Duration {
        self.one_way.get(&peer.node).map_or(Duration::ZERO, |state| state.time)
    }

    fn cut_off_timeout(&self, peer: &PeerSample) -> Duration {
        let timeout = self.timing.one_way_timeout(peer.round_trip) * CUT_OFF_TIMEOUTS;
        if self.was_connected { timeout } else { timeout.max(FIRST_CONTACT_TIMEOUT) }
    }

    /// Returns a cause if the node is cut off from most of the running nodes. One broken link may be the peer's fault.
    fn link_fault(&mut self, peers: &[PeerSample]) -> Option<UnfitCause> {
        let is_cut = |peer: &PeerSample| self.one_way_time(peer) >= self.cut_off_timeout(peer);
        let running = peers.iter().filter(|peer| peer.is_heard() || is_cut(peer)).count() + 1;
        let cut: Vec<_> =
            peers.iter().filter(|peer| is_cut(peer)).filter_map(|peer| self.one_way.get(&peer.node)).collect();
        let lacks_inbound = cut.iter().filter(|state| state.lacks_inbound).count() * 2 >= cut.len();
        let is_cut_off = cut.len() * 2 > running;
        let connected = peers.iter().filter(|peer| peer.has_inbound && peer.has_outbound).count();
        self.was_connected |= connected > 0 && (connected + 1) * 2 > peers.len() + 1;
        is_cut_off.then_some(if lacks_inbound { UnfitCause::NoInboundLinks } else { UnfitCause::NoOutboundLinks })
    }

    /// Returns whether one link with most running nodes has been broken for so long that this node's leaders resign.
    fn has_lost_most_links(&self, peers: &[PeerSample]) -> bool {
        let is_lost = |peer: &PeerSample| {
            let timeout = self.timing.one_way_timeout(peer.round_trip);
            self.one_way.get(&peer.node).is_some_and(|state| state.has_lost_link && state.time >= timeout)
        };
        let running = peers.iter().filter(|peer| peer.is_heard()).count() + 1;
        self.was_connected && peers.iter().filter(|peer| is_lost(peer)).count() * 2 > running
    }

    fn set_cause(&mut self, elapsed: Duration, cause: Option<UnfitCause>, has_fault: bool) {
        self.since_change += elapsed;
        if has_fault && !self.has_fault {
            let is_link_fault = matches!(cause, Some(UnfitCause::NoInboundLinks | UnfitCause::NoOutboundLinks));
            // A node whose address the others are slow to learn has not failed.
            if self.was_connected || !is_link_fault {
                self.probation = next_probation(self.probation, self.since_change);
            }
        }
        if has_fault != self.has_fault || cause.is_some() != self.cause.is_some() {
            self.since_change = Duration::ZERO;
        }
        (self.cause, self.has_fault) = (cause, has_fault);
    }

    fn report(&self, disk: SyncSample) -> FitnessReport {
        let Some(cause) = self.cause else {
            let probation_ms = millis(self.probation.saturating_sub(self.since_change));
            return FitnessReport { unfitness: None, probation_ms };
        };
        let sync_time = match cause {
            UnfitCause::HungDisk => disk.estimate,
            UnfitCause::SlowDisk => disk.median,
            UnfitCause::Unspecified | UnfitCause::NoInboundLinks | UnfitCause::NoOutboundLinks => Duration::ZERO,
        };
        let unfitness =
            Unfitness { cause: cause.into(), duration_ms: millis(self.since_change), sync_ms: millis(sync_time) };
        FitnessReport { unfitness: Some(unfitness), probation_ms: 0 }
    }
}

/// Returns the probation for a fault that follows `fit_for` after the recovery from one with the `last` probation.
fn next_probation(last: Duration, fit_for: Duration) -> Duration {
    match fit_for.checked_sub(last) {
        // The node has received no leaders since.
        None => last,
        Some(since_probation) if since_probation < RELAPSE_WINDOW => (last * 2).clamp(PROBATION_MIN, PROBATION_MAX),
        Some(_) => PROBATION_MIN,
    }
}

#[cfg(test)]
mod tests;
