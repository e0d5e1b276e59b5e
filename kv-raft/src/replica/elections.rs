//! Decides whether this replica campaigns in Raft elections, and whether it lets another replica start one.
//!
//! A replica that is unfit to lead (clock skew, full or hung disk, one-way links) does not campaign. However, it may be the
//! only live one with every acknowledged entry. Unless its clock is the reason, it campaigns after a long time without a
//! leader, catches the others up and gives up its leadership.
//!
//! An election takes four syncs in sequence: the candidate's vote, the voter's, and then each one's record of the
//! result. openraft's timeouts are fixed, so on slow disks every election would be interrupted by the next. A replica
//! that has just saved a vote therefore refuses pre-votes until the other side has had time for its own sync. That
//! extends the election timeout by the measured sync time, but leaves the leader lease alone.
//!
//! After a restart, a replica waits until a majority of the voters' nodes are alive. The former leader then campaigns
//! first, and the others in turn. A restarted cluster thus holds one election per shard, and its leaders stay balanced.
//!
//! Invariants: a replica never campaigns while quarantined or hibernated; safety depends on nothing in this module.
//!
//! Not here: leader transfer (`leader_transfer`); early elections (`failover`); deciding that a node is unfit (kv-node,
//! `cluster::host`).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kv_proto::ids::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;

use super::Replica;
use super::quorum::{has_majority, node_of};
use crate::clock::millis;
use crate::timing::sync_allowance;
use crate::types::Membership;

/// A replica that is unfit, or not the preferred one of a new group, campaigns after this many maximum election
/// timeouts without a leader. Another replica would have won long before.
const LEADERLESS_TIMEOUTS: u32 = 5;

/// How long a follower excuses missing heartbeats on a congested link: the largest message at about 2 Mbit/s. The leader's
/// node may be sending the entries of other shards.
const HEARTBEAT_DELAY_MAX: Duration = Duration::from_secs(20);

/// The value of [`Candidacy::delayed_until`] while a restarted replica waits for a majority.
const UNTIL_MAJORITY: u64 = u64::MAX;

/// The state that, together with hibernation, decides whether a replica campaigns. Times are in milliseconds since the
/// context started.
pub(super) struct Candidacy {
    pub(super) may_lead: AtomicBool,
    /// Serializes enabling and disabling elections, so that the last update reflects the latest state.
    switching: Mutex<()>,
    /// When the last message from a leader arrived.
    heard: AtomicU64,
    /// When the shard became leaderless. 0 while it has a leader.
    pub(super) leaderless: AtomicU64,
    /// The replica does not campaign before this time. 0 once that time has passed.
    delayed_until: AtomicU64,
}

impl Candidacy {
    /// Creates the state of a new or restarted replica.
    pub(super) fn new(is_new: bool) -> Self {
        let (switching, heard, leaderless) = Default::default();
        let delayed_until = AtomicU64::new(if is_new { 0 } else { UNTIL_MAJORITY });
        Self { may_lead: AtomicBool::new(true), switching, heard, leaderless, delayed_until }
    }
}

impl Replica {
    /// Enables or disables openraft's election timer according to the replica's state.
    pub(super) fn set_elections(&self) {
        let _alone = self.candidacy.switching.lock();
        let is_delayed = self.candidacy.delayed_until.load(Ordering::Acquire) != 0;
        let is_eligible = || (self.leads_if_elected() && !self.would_resign()) || self.is_last_resort();
        let enabled = !self.is_hibernated() && !is_delayed && is_eligible();
        let config = self.raft.runtime_config();
        // Setting it wakes the Raft core.
        if config.is_elect_enabled() != enabled {
            config.elect(enabled);
        }
    }

    /// Keeps the replica from campaigning for `delay`, or ends an earlier delay if it is zero.
    pub(super) fn delay_campaign(&self, delay: Duration) {
        self.candidacy.delayed_until.store(self.end_of(delay), Ordering::Release);
        self.set_elections();
    }

    /// Lets the preferred replica of a new group campaign first, although its node may be slow to create it. A vote for
    /// that replica, or its first heartbeat, replaces the delay.
    pub(super) fn await_first_leader(&self) {
        self.delay_campaign(self.context.timing.election_max * LEADERLESS_TIMEOUTS);
    }

    fn end_of(&self, delay: Duration) -> u64 {
        if delay.is_zero() { 0 } else { self.context.now_ms() + millis(delay) }
    }

    /// Ends the delay of a campaign if it has passed and no election is pending. Called at least once per heartbeat
    /// interval.
    pub(super) fn end_campaign_delay(&self) {
        let next = |until| match until {
            0 => None,
            UNTIL_MAJORITY => self.delay_after_restart().map(|delay| self.end_of(delay)),
            until => (until <= self.context.now_ms() && !self.is_election_pending()).then_some(0),
        };
        if self.candidacy.delayed_until.try_update(Ordering::AcqRel, Ordering::Acquire, next).is_ok() {
            self.set_elections();
        }
    }

    /// Returns how much longer a restarted replica waits, or `None` while it cannot reach a majority.
    fn delay_after_restart(&self) -> Option<Duration> {
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let membership = membership.membership();
        let is_alive = |voter| node_of(membership, voter).is_some_and(|node| self.context.transport.alive(node));
        let former_leader = self.log.vote().map(|vote| vote.leader_id.node_id);
        let timeouts = timeouts_after_restart(membership, self.replica.0, former_leader, is_alive)?;
        Some(self.context.timing.election_max * timeouts)
    }

    /// Returns whether the election for which this replica last saved a vote may still be waiting for a sync on another
    /// node.
    pub(super) fn is_election_pending(&self) -> bool {
        let Some((vote, age)) = self.log.recent_vote() else { return false };
        let transport = &self.context.transport;
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let membership = membership.membership();
        let sync_time = |voter| transport.sync_time(node_of(membership, voter)?);
        let wait = sync_wait(membership, self.replica.0, vote.leader_id.node_id, sync_time);
        wait.is_some_and(|wait| age < self.votes_within() + wait)
    }

    /// Returns whether the leader's heartbeats to this replica or to the `candidate` wait behind bulk data.
    pub(super) fn are_heartbeats_delayed(&self, candidate: NodeId) -> bool {
        let transport = &self.context.transport;
        if self.is_leader() {
            return transport.is_congested_to(candidate);
        }
        let leader = self.leader().filter(|leader| leader.node != candidate);
        self.leader_silence() < HEARTBEAT_DELAY_MAX
            && leader.is_some_and(|leader| transport.is_congested_from(leader.node))
    }

    /// Records a message from a leader.
    pub(super) fn heard_leader(&self) {
        self.candidacy.heard.store(self.context.now_ms(), Ordering::Relaxed);
    }

    /// Returns the time since the last message from a leader.
    pub(super) fn leader_silence(&self) -> Duration {
        Duration::from_millis(self.context.now_ms().saturating_sub(self.candidacy.heard.load(Ordering::Relaxed)))
    }

    /// Returns whether any leader was heard since the process started.
    pub(super) fn has_heard_leader(&self) -> bool {
        self.candidacy.heard.load(Ordering::Relaxed) != 0
    }

    /// Returns whether this replica leads or has recently heard from a leader. A live node or a stored vote is not
    /// enough, because the leader may have restarted as a follower.
    fn is_led(&self) -> bool {
        self.is_leader() || self.leader_silence() < self.context.timing.election_max * 2
    }

    /// Returns whether the shard has had no leader for so long that an unfit replica must campaign.
    fn is_last_resort(&self) -> bool {
        let since = self.candidacy.leaderless.load(Ordering::Acquire);
        let max_wait = millis(self.context.timing.election_max * LEADERLESS_TIMEOUTS);
        since != 0 && self.context.now_ms().saturating_sub(since) >= max_wait && !self.is_quarantined()
    }

    /// Tracks how long a replica that may be the last resort has had no leader. Called periodically.
    pub(super) fn consider_standing(&self) {
        let transport = &self.context.transport;
        let leaderless = &self.candidacy.leaderless;
        let is_unfit = !transport.has_room(transport.node()) || (self.may_lead() && self.would_resign());
        if !is_unfit || self.is_hibernated() || self.is_led() {
            leaderless.store(0, Ordering::Release);
        } else if leaderless.load(Ordering::Acquire) == 0 {
            leaderless.store(self.context.now_ms().max(1), Ordering::Release);
        }
        self.set_elections();
    }
}

/// Returns the election timeouts for which the restarted replica `own` lets others campaign first, or `None` if no
/// majority is alive.
fn timeouts_after_restart(
    membership: &Membership,
    own: u64,
    former_leader: Option<u64>,
    is_alive: impl Fn(u64) -> bool,
) -> Option<u32> {
    /// The former leader's node may be just starting, and a voter's lease may refuse its first attempt.
    const FOR_FORMER_LEADER: u32 = 2;
    if membership.get_joint_config().is_empty() || !has_majority(membership, &is_alive) {
        return None;
    }
    if former_leader == Some(own) || membership.voter_ids().eq([own]) {
        return Some(0);
    }
    let before =
        membership.voter_ids().filter(|voter| *voter < own && Some(*voter) != former_leader && is_alive(*voter));
    Some(before.fold(FOR_FORMER_LEADER, |timeouts, _| timeouts + 1))
}

/// Returns how long the replica `own` allows for the syncs of other nodes after it has voted for `candidate`. Returns
/// `None` if the election cannot succeed, because nodes are down.
fn sync_wait(
    membership: &Membership,
    own: u64,
    candidate: u64,
    sync_time: impl Fn(u64) -> Option<Duration>,
) -> Option<Duration> {
    let majority = majority_sync_time(membership, own, &sync_time);
    let awaited = if candidate == own {
        majority
    } else {
        // Wait no longer for a slow candidate than an election without it would take.
        sync_time(candidate).min(majority.map(|majority| majority.max(sync_time(own).unwrap_or_default())))
    };
    awaited.map(sync_allowance)
}

/// Returns the sync time within which enough other voters respond to give `own` a majority. Returns `None` if too few
/// voters have a `sync_time`, because their nodes are down.
fn majority_sync_time(
    membership: &Membership,
    own: u64,
    sync_time: impl Fn(u64) -> Option<Duration>,
) -> Option<Duration> {
    let sync_time = |voter| if voter == own { Some(Duration::ZERO) } else { sync_time(voter) };
    let suffices = |time: &Duration| has_majority(membership, |voter| sync_time(voter).is_some_and(|of| of <= *time));
    membership.voter_ids().filter_map(sync_time).filter(suffices).min()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::types::Member;

    #[test]
    fn after_a_restart_the_former_leader_campaigns_first_and_only_with_a_majority() {
        let voters =
            |count| Membership::from((1..=count).map(|id| (id, Member { node: id })).collect::<BTreeMap<_, _>>());
        let timeouts = |alive: &[u64]| {
            [1, 2, 3].map(|own| timeouts_after_restart(&voters(3), own, Some(2), |at| alive.contains(&at)))
        };
        assert_eq!(timeouts(&[1, 2, 3]), [Some(2), Some(0), Some(3)]);
        assert_eq!(timeouts(&[2, 3])[2], Some(2));
        assert_eq!(timeouts(&[2]), [None; 3]);
        assert_eq!(timeouts_after_restart(&voters(1), 1, Some(2), |_| true), Some(0), "the only voter");
        assert_eq!(timeouts_after_restart(&Membership::default(), 1, None, |_| true), None, "no membership yet");
    }

    #[test]
    fn a_vote_is_protected_while_slow_disks_complete_its_election() {
        let membership = Membership::from((1..=3).map(|id| (id, Member { node: id })).collect::<BTreeMap<_, _>>());
        let wait = |candidate, seconds: [Option<u64>; 3]| {
            let sync_time = |voter| seconds[usize::try_from(voter).unwrap() - 1].map(Duration::from_secs);
            sync_wait(&membership, 1, candidate, sync_time).map(|time| time.as_secs())
        };
        for candidate in [1, 2] {
            // The other node may have a sync in progress, and then needs two of its own.
            assert!(wait(candidate, [Some(2), Some(2), None]) >= Some(3 * 2), "candidate {candidate}");
            assert_eq!(wait(candidate, [Some(0); 3]), Some(0), "fast disks delay no election");
            assert_eq!(wait(candidate, [Some(2), None, None]), None);
        }
        assert_eq!(wait(2, [Some(1), Some(9), Some(1)]), wait(1, [Some(1); 3]), "one slow candidate is not awaited");
    }

    #[test]
    fn a_candidate_waits_only_for_the_fastest_majority_of_live_voters() {
        let members: BTreeMap<u64, Member> = (1..=5).map(|id| (id, Member { node: id })).collect();
        let membership = Membership::new(vec![(1..=5).collect()], members).unwrap();
        let awaited = |seconds: [Option<u64>; 5]| {
            let sync_time = |voter| seconds[usize::try_from(voter).unwrap() - 1].map(Duration::from_secs);
            majority_sync_time(&membership, 1, sync_time).map(|time| time.as_secs())
        };
        assert_eq!(awaited([Some(9), Some(1), Some(60), Some(2), Some(3)]), Some(2));
        assert_eq!(awaited([Some(9), None, Some(60), None, Some(3)]), Some(60));
        assert_eq!(awaited([Some(9), None, None, None, Some(3)]), None);
    }
}
