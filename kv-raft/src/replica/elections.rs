//! Decides whether this replica campaigns in Raft elections, and whether it lets another replica start one.
//!
//! A replica that is unfit to lead (clock skew, full disk) does not campaign. However, a replica with a full disk may
//! be the only live one with every acknowledged entry. After a long time without a leader it campaigns anyway, catches
//! the others up and transfers leadership to a replica with free space.
//!
//! An election takes four syncs in sequence: the candidate's vote, the voter's, and then each one's record of the
//! result. openraft's timeouts are fixed, so on slow disks every election would be interrupted by the next. A replica
//! that has just saved a vote therefore refuses pre-votes until the other side has had time for its own sync. That
//! extends the election timeout by the measured sync time, but leaves the leader lease alone.
//!
//! Invariants: a replica never campaigns while quarantined or hibernated; safety depends on nothing in this module.
//!
//! Not here: leader transfer (`leader_transfer`); deciding that a node is unfit (kv-node, `cluster::host`).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kv_proto::ids::NodeId;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;

use super::Replica;
use super::quorum::has_majority;
use crate::clock::millis;
use crate::timing::sync_allowance;
use crate::types::Membership;

/// An unfit replica campaigns after this many maximum election timeouts without a leader. A fit replica would have won
/// long before.
const LEADERLESS_TIMEOUTS: u32 = 5;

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

impl Default for Candidacy {
    fn default() -> Self {
        let [heard, leaderless, delayed_until] = Default::default();
        Self { may_lead: AtomicBool::new(true), switching: Mutex::default(), heard, leaderless, delayed_until }
    }
}

impl Replica {
    /// Enables or disables openraft's election timer according to the replica's state.
    pub(super) fn set_elections(&self) {
        let _alone = self.candidacy.switching.lock();
        let is_delayed = self.candidacy.delayed_until.load(Ordering::Acquire) != 0;
        let enabled = !self.is_hibernated() && !is_delayed && (self.leads_if_elected() || self.is_last_resort());
        let config = self.raft.runtime_config();
        // Setting it wakes the Raft core.
        if config.is_elect_enabled() != enabled {
            config.elect(enabled);
        }
    }

    /// Keeps the replica from campaigning for `delay`, or ends an earlier delay if it is zero.
    pub(super) fn delay_campaign(&self, delay: Duration) {
        let until = if delay.is_zero() { 0 } else { self.context.now_ms() + millis(delay) };
        self.candidacy.delayed_until.store(until, Ordering::Release);
        self.set_elections();
    }

    /// Ends the delay of [`Replica::delay_campaign`] if it has passed. Called once per heartbeat interval.
    pub(super) fn end_campaign_delay(&self) {
        let delayed_until = &self.candidacy.delayed_until;
        let until = delayed_until.load(Ordering::Acquire);
        if until != 0
            && until <= self.context.now_ms()
            && delayed_until.compare_exchange(until, 0, Ordering::AcqRel, Ordering::Acquire).is_ok()
        {
            self.set_elections();
        }
    }

    /// Returns whether the election for which this replica last saved a vote may still be waiting for a sync on another
    /// node.
    pub(super) fn is_election_pending(&self) -> bool {
        let Some((vote, age)) = self.log.recent_vote() else { return false };
        let transport = &self.context.transport;
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let membership = membership.membership();
        let sync_time = |voter| transport.sync_time(NodeId(membership.get_node(&voter)?.node));
        let awaited = match vote.leader_id.node_id {
            own if own == self.replica.0 => majority_sync_time(membership, own, sync_time),
            candidate => sync_time(candidate),
        };
        awaited.is_some_and(|sync| age < self.votes_within() + sync_allowance(sync))
    }

    /// Records a message from a leader.
    pub(super) fn heard_leader(&self) {
        self.candidacy.heard.store(self.context.now_ms(), Ordering::Relaxed);
    }

    /// Returns whether this replica leads or has recently heard from a leader. A live node or a stored vote is not
    /// enough, because the leader may have restarted as a follower.
    fn is_led(&self) -> bool {
        let silence = self.context.now_ms().saturating_sub(self.candidacy.heard.load(Ordering::Relaxed));
        self.is_leader() || silence < millis(self.context.timing.election_max * 2)
    }

    /// Returns whether the shard has had no leader for so long that a replica with a full disk must campaign.
    fn is_last_resort(&self) -> bool {
        let since = self.candidacy.leaderless.load(Ordering::Acquire);
        let max_wait = millis(self.context.timing.election_max * LEADERLESS_TIMEOUTS);
        since != 0 && self.context.now_ms().saturating_sub(since) >= max_wait && !self.is_quarantined()
    }

    /// Tracks how long a replica with a full disk has had no leader. Called periodically.
    pub(super) fn consider_standing(&self) {
        let transport = &self.context.transport;
        let leaderless = &self.candidacy.leaderless;
        if transport.has_room(transport.node()) || self.is_hibernated() || self.is_led() {
            leaderless.store(0, Ordering::Release);
        } else if leaderless.load(Ordering::Acquire) == 0 {
            leaderless.store(self.context.now_ms().max(1), Ordering::Release);
        }
        self.set_elections();
    }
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
