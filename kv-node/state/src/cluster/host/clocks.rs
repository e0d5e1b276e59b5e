//! Decides which time this node uses, and whether its wall clock is good enough for it to lead. No I/O.
//!
//! The time is the first of these that exists:
//!
//! 1. the wall clock that a majority of the reachable nodes, this one included, agree on;
//! 2. a time confirmed earlier whose node's wall clock still agrees with it, this node's first;
//! 3. any other time confirmed earlier, this node's first;
//! 4. after a timeout, the earlier of two wall clocks that disagree, or this node's if no peer is reachable.
//!
//! Until then the node has no time: a machine that has just booted may be off by years, and a commit timestamp cannot
//! be taken back. A confirmed time runs on the monotonic clock, so it survives a step of the wall clock and the loss of
//! all peers.
//!
//! Not here: measuring clocks (kv-raft, transport); using the time (kv-raft, clock); the polling loop (`node/clock`).

use std::time::Duration;

use kv_raft::clock::{ClockSample, TimeBasis};

/// How long a second peer may take to answer before the node reports that it waits.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// How long a trusted clock may lack a majority. When all clocks are stepped, as at a leap second, the nodes neither
/// make nor see the step at the same instant. Leading meanwhile is safe, because the time does not follow a lone clock.
const DISAGREEMENT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a node waits for a third clock when two disagree.
const THIRD_CLOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a node without a time waits for any peer. It then uses its wall clock for the shards whose only voter it
/// is.
const FIRST_PEER_TIMEOUT: Duration = Duration::from_secs(10);

/// Replaces [`FIRST_PEER_TIMEOUT`] if the wall clock is far from the newest commit. A machine that boots without a
/// network reaches neither its peers nor a time server, and one commit with its time would expire keys irreversibly.
const SUSPECT_CLOCK_TIMEOUT: Duration = Duration::from_secs(600);

/// How far a wall clock may be from the newest commit before it is suspect.
const SUSPECT_DISTANCE_MS: u64 = 3_600_000;

/// Whether the node's clock permits it to lead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ClockVerdict {
    /// Not decided yet.
    #[default]
    Open,
    /// The node may lead.
    Trusted,
    /// The node must not lead, for this reason.
    Off(String),
}

/// One comparison of clocks. All times are origins, as in [`ClockSample`].
#[derive(Clone, Copy, Debug)]
pub struct Comparison<'a> {
    /// This node's clocks.
    pub own: ClockSample,
    /// The clocks of the reachable peers.
    pub peers: &'a [ClockSample],
    /// The number of nodes in the cluster, this one included; 0 if it is not known.
    pub members: usize,
    /// For how long the number of reachable peers has been the same.
    pub unchanged_for: Duration,
    /// The time since the last comparison in which a majority agreed with this node's wall clock.
    pub since_agreement: Duration,
    /// The time of the last change of the catalog. A clock that shows an earlier time is probably wrong.
    pub not_before: i64,
    /// The time of the newest commit that this node knows, in any shard.
    pub newest_commit: i64,
    /// How far two clocks may differ and still agree.
    pub max_offset: Duration,
}

impl Comparison<'_> {
    /// The time that the node uses from now on.
    #[must_use]
    pub fn basis(&self) -> TimeBasis {
        if self.is_own_clock_agreed() {
            let is_single = self.peers.is_empty();
            return if is_single { TimeBasis::SingleNode(self.own.wall) } else { TimeBasis::Wall(self.own.wall) };
        }
        let peers = || self.peers.iter();
        // The earliest is the safe choice among several: a time that is behind expires no stored key.
        let origin = (peers().map(|peer| peer.wall).filter(|wall| self.has_majority(*wall)).min())
            .or_else(|| self.undisturbed(&self.own))
            .or_else(|| peers().filter_map(|peer| self.undisturbed(peer)).min())
            .or(self.own.confirmed)
            .or_else(|| peers().filter_map(|peer| peer.confirmed).min())
            .or_else(|| self.tie_break());
        match origin {
            Some(origin) if self.agree(origin, self.own.wall) => TimeBasis::Wall(origin),
            Some(origin) => TimeBasis::Monotonic(origin),
            None if self.peers.is_empty() && self.has_waited_for_first_peer() => TimeBasis::Assumed(self.own.wall),
            None => TimeBasis::Unknown,
        }
    }

    /// Whether the node may lead from now on.
    #[must_use]
    pub fn verdict(&self, before: ClockVerdict) -> ClockVerdict {
        let is_tolerated = before == ClockVerdict::Trusted && self.since_agreement < DISAGREEMENT_TIMEOUT;
        if self.is_own_clock_agreed() || is_tolerated {
            return ClockVerdict::Trusted;
        }
        match self.peers.len() {
            0 if before == ClockVerdict::Trusted => before,
            0 => ClockVerdict::Open,
            // With one peer this node may be the only one that can lead. It then does so with the time from `basis`.
            1 if self.undisturbed(&self.own).is_some() || self.has_waited_for_third_clock() => ClockVerdict::Trusted,
            1 if self.unchanged_for >= REPORT_AFTER => self.off("the only reachable node"),
            1 => before,
            answering => self.off(&format!("{} of {answering} nodes", answering - self.peers_near(self.own.wall))),
        }
    }

    /// Whether a majority of the reachable nodes agree with this node's wall clock.
    #[must_use]
    pub fn is_own_clock_agreed(&self) -> bool {
        self.has_majority(self.own.wall)
    }

    fn agree(&self, one: i64, other: i64) -> bool {
        u128::from(one.abs_diff(other)) <= self.max_offset.as_millis()
    }

    fn peers_near(&self, wall: i64) -> usize {
        self.peers.iter().filter(|peer| self.agree(peer.wall, wall)).count()
    }

    /// Whether most reachable nodes have this wall clock. One node alone is a majority only in a cluster of one.
    fn has_majority(&self, wall: i64) -> bool {
        let agreeing = self.peers_near(wall) + usize::from(self.agree(self.own.wall, wall));
        agreeing * 2 > self.peers.len() + 1 && (agreeing > 1 || self.members == 1)
    }

    /// A node's confirmed time, if its wall clock still agrees with it.
    fn undisturbed(&self, sample: &ClockSample) -> Option<i64> {
        sample.confirmed.filter(|confirmed| self.agree(*confirmed, sample.wall))
    }

    fn has_waited_for_first_peer(&self) -> bool {
        let is_suspect = self.own.wall.abs_diff(self.newest_commit) > SUSPECT_DISTANCE_MS;
        self.unchanged_for >= if is_suspect { SUSPECT_CLOCK_TIMEOUT } else { FIRST_PEER_TIMEOUT }
    }

    fn has_waited_for_third_clock(&self) -> bool {
        matches!(self.members, 1 | 2) || self.unchanged_for >= THIRD_CLOCK_TIMEOUT
    }

    /// Chooses between two unconfirmed clocks; both nodes make the same choice.
    fn tie_break(&self) -> Option<i64> {
        let [peer] = self.peers else { return None };
        let earlier = peer.wall.min(self.own.wall);
        let later = peer.wall.max(self.own.wall);
        let is_earlier_refuted = earlier < self.not_before && self.not_before <= later;
        self.has_waited_for_third_clock().then_some(if is_earlier_refuted { later } else { earlier })
    }

    fn off(&self, peers: &str) -> ClockVerdict {
        let offsets = self.peers.iter().map(|peer| peer.wall.saturating_sub(self.own.wall));
        let furthest = offsets.max_by_key(|offset| offset.unsigned_abs()).unwrap_or(0);
        let max = self.max_offset.as_millis();
        ClockVerdict::Off(format!("its clock differs from {peers} by more than {max} ms (up to {furthest} ms)"))
    }
}

#[cfg(test)]
mod tests {
    use super::ClockVerdict::{Off, Open, Trusted};
    use super::TimeBasis::{Assumed, Monotonic, SingleNode, Unknown, Wall};
    use super::*;

    const DAY: i64 = 86_400_000;

    fn booted(wall: i64) -> ClockSample {
        ClockSample { wall, confirmed: None }
    }

    /// A node whose confirmed time is 0, the right one.
    fn confirmed(wall: i64) -> ClockSample {
        ClockSample { wall, confirmed: Some(0) }
    }

    fn compare(own: ClockSample, peers: &[ClockSample], members: usize, seconds: u64) -> Comparison<'_> {
        let unchanged_for = Duration::from_secs(seconds);
        Comparison {
            own,
            peers,
            members,
            unchanged_for,
            since_agreement: DISAGREEMENT_TIMEOUT,
            not_before: -2 * DAY,
            newest_commit: -60_000,
            max_offset: Duration::from_millis(500),
        }
    }

    fn judged(before: ClockVerdict, offsets: &[i64], members: usize, seconds: u64) -> ClockVerdict {
        let own = if before == Trusted { confirmed(0) } else { booted(0) };
        let peers: Vec<_> = offsets.iter().copied().map(booted).collect();
        compare(own, &peers, members, seconds).verdict(before)
    }

    #[test]
    fn a_node_with_a_clock_far_from_the_majority_refuses_to_lead() {
        assert!(matches!(judged(Trusted, &[900, 950], 3, 0), Off(_)));
        assert!(matches!(judged(Open, &[-900, 0, -700], 4, 0), Off(_)));
        assert_eq!(judged(Open, &[900, 10], 3, 0), Trusted, "the other one is off");
        assert_eq!(judged(Off(String::new()), &[10, -20], 3, 0), Trusted);
    }

    #[test]
    fn a_trusted_node_keeps_leading_with_the_time_of_its_peers_through_a_brief_disagreement() {
        for (own, of_peers) in [(1000, 0), (0, 1000)] {
            let peers = [confirmed(of_peers); 2];
            let lasting = compare(confirmed(own), &peers, 3, 60);
            let brief = Comparison { since_agreement: Duration::from_secs(4), ..lasting };
            assert_eq!((brief.basis(), brief.verdict(Trusted)), (Monotonic(of_peers), Trusted));
            assert!(matches!(brief.verdict(Open), Off(_)));
            assert!(matches!(lasting.verdict(Trusted), Off(_)));
        }
    }

    #[test]
    fn in_a_cluster_of_two_neither_node_refuses_to_lead() {
        assert_eq!(judged(Open, &[100_000], 2, 0), Trusted);
        assert_eq!(judged(Open, &[], 1, 0), Trusted);
    }

    #[test]
    fn a_clock_is_trusted_once_another_one_agrees() {
        assert_eq!(judged(Open, &[], 3, 0), Open);
        assert_eq!(judged(Open, &[], 0, 0), Open);
        assert_eq!(judged(Off(String::new()), &[], 3, 0), Open);
        assert_eq!(judged(Trusted, &[], 3, 0), Trusted);
        assert_eq!(judged(Open, &[10], 3, 0), Trusted);
    }

    #[test]
    fn of_two_clocks_that_differ_one_that_was_not_trusted_waits_for_a_third_but_not_for_ever() {
        assert_eq!(judged(Open, &[900], 3, 0), Open);
        assert!(matches!(judged(Open, &[900], 3, 2), Off(_)));
        assert!(matches!(judged(Off(String::new()), &[900], 3, 0), Off(_)));
        assert_eq!(judged(Off(String::new()), &[900], 3, 30), Trusted);
        assert_eq!(judged(Trusted, &[900], 3, 2), Trusted);
    }

    #[test]
    fn a_node_that_boots_with_a_wrong_clock_uses_the_time_of_its_peers_until_its_clock_is_stepped() {
        for wrong in [DAY, -DAY] {
            assert_eq!(compare(booted(wrong), &[], 3, 0).basis(), Unknown);
            assert_eq!(compare(booted(wrong), &[booted(0)], 3, 0).basis(), Unknown);
            assert_eq!(compare(booted(wrong), &[booted(20), booted(0)], 3, 0).basis(), Monotonic(0));
            assert_eq!(compare(confirmed(5), &[booted(20), booted(0)], 3, 0).basis(), Wall(5));
        }
    }

    #[test]
    fn with_a_node_down_the_confirmed_time_wins_however_long_the_clocks_disagree() {
        for (wrong, members, seconds) in [(DAY, 3, 0), (-DAY, 3, 3600), (-DAY, 2, 0)] {
            assert_eq!(compare(booted(wrong), &[confirmed(0)], members, seconds).basis(), Monotonic(0));
            assert_eq!(compare(confirmed(0), &[booted(wrong)], members, seconds).basis(), Wall(0));
            assert_eq!(compare(booted(0), &[confirmed(wrong)], members, seconds).basis(), Wall(0));
        }
        let drifted = ClockSample { wall: DAY, confirmed: Some(900) };
        assert_eq!(compare(drifted, &[confirmed(0)], 3, 0).basis(), Monotonic(0));
    }

    #[test]
    fn a_step_is_followed_only_if_a_majority_has_made_it() {
        assert_eq!(compare(confirmed(DAY), &[], 3, 3600).basis(), Monotonic(0));
        assert_eq!(compare(confirmed(DAY), &[confirmed(0), confirmed(0)], 3, 0).basis(), Monotonic(0));
        assert_eq!(compare(confirmed(DAY), &[confirmed(DAY), confirmed(0)], 3, 0).basis(), Wall(DAY));
        assert_eq!(compare(confirmed(0), &[confirmed(DAY), confirmed(DAY)], 3, 0).basis(), Monotonic(DAY));
        assert_eq!(compare(confirmed(DAY), &[], 1, 0).basis(), SingleNode(DAY), "a single node is its own majority");
        let half = [confirmed(0), booted(DAY), booted(DAY)];
        assert_eq!(compare(confirmed(0), &half, 4, 0).basis(), Wall(0));
        let other_half = [confirmed(0), confirmed(0), booted(DAY)];
        assert_eq!(compare(booted(DAY), &other_half, 4, 0).basis(), Monotonic(0));
    }

    #[test]
    fn of_two_unconfirmed_clocks_the_earlier_wins_unless_the_catalog_is_newer() {
        assert_eq!(compare(booted(DAY), &[booted(0)], 3, 29).basis(), Unknown);
        assert_eq!(compare(booted(DAY), &[booted(0)], 3, 30).basis(), Monotonic(0));
        assert_eq!(compare(booted(0), &[booted(DAY)], 2, 0).basis(), Wall(0));
        assert_eq!(compare(booted(-9 * DAY), &[booted(0)], 3, 30).basis(), Monotonic(0));
        assert_eq!(compare(booted(0), &[booted(DAY), booted(-DAY)], 3, 3600).basis(), Unknown);
    }

    #[test]
    fn a_node_that_reaches_no_peer_assumes_its_clock_but_is_not_trusted() {
        assert_eq!(compare(booted(0), &[], 3, 9).basis(), Unknown);
        let alone = compare(booted(0), &[], 3, 10);
        assert_eq!((alone.basis(), alone.verdict(Open)), (Assumed(0), Open));
    }

    #[test]
    fn a_node_that_reaches_no_peer_waits_longer_if_its_clock_is_far_from_its_newest_commit() {
        for (wrong, members) in [(DAY, 3), (-DAY, 3), (DAY / 24, 2)] {
            assert_eq!(compare(booted(wrong), &[], members, 599).basis(), Unknown);
            let alone = compare(booted(wrong), &[], members, 600);
            assert_eq!((alone.basis(), alone.verdict(Open)), (Assumed(wrong), Open));
        }
    }
}
