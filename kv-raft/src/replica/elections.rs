//! Decides whether this replica campaigns in Raft elections.
//!
//! A replica that is unfit to lead (clock skew, full disk) does not campaign. However, a replica with a full disk may
//! be the only live one with every acknowledged entry. After a long time without a leader it campaigns anyway, catches
//! the others up and transfers leadership to a replica with free space.
//!
//! Invariants: a replica never campaigns while quarantined or hibernated, or right after its process has started.
//!
//! Not here: leader transfer (`leader_transfer`); deciding that a node is unfit (kv-node, `cluster::host`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Replica;

/// An unfit replica campaigns after this many maximum election timeouts without a leader. A fit replica would have won
/// long before.
const LEADERLESS_TIMEOUTS: u32 = 5;

/// The state that, together with hibernation, decides whether a replica campaigns.
pub(super) struct Candidacy {
    pub(super) may_lead: AtomicBool,
    /// Serializes enabling and disabling elections, so that the last update reflects the latest state.
    switching: Mutex<()>,
    /// When a leader was heard last, in milliseconds since the context began.
    heard: AtomicU64,
    /// When the shard became leaderless, in milliseconds since the context started. 0 while it has a leader.
    pub(super) leaderless: AtomicU64,
    /// The replica neither votes nor campaigns before this time. `None` if no earlier leader lease can be outstanding.
    pub(super) votes_from: Option<Instant>,
}

impl Candidacy {
    /// Creates the state of a replica that may lead as soon as it may vote.
    pub(super) fn new(votes_from: Option<Instant>) -> Self {
        let heard = AtomicU64::new(0);
        let leaderless = AtomicU64::new(0);
        Self { may_lead: AtomicBool::new(true), switching: Mutex::default(), heard, leaderless, votes_from }
    }
}

impl Replica {
    /// Enables elections unless the replica may not lead, is hibernated, or its process has just started.
    pub(super) fn set_elections(&self) {
        let _alone = self.candidacy.switching.lock();
        self.raft.runtime_config().elect(self.leads_if_elected() && self.is_able_to_stand());
    }

    fn is_able_to_stand(&self) -> bool {
        !self.is_hibernated() && self.candidacy.votes_from.is_none_or(|from| from <= Instant::now())
    }

    pub(super) async fn stand_from(self: Arc<Self>, from: Instant) {
        let passed = self.stopping.run_until_cancelled(tokio::time::sleep_until(from)).await;
        if passed.is_some() {
            self.set_elections();
        }
    }

    /// Records a message from a leader.
    pub(super) fn heard_leader(&self) {
        self.candidacy.heard.store(self.context.now_ms(), Ordering::Relaxed);
    }

    /// Returns whether this replica leads or has recently heard from a leader. A live node or a stored vote is not
    /// enough, because the leader may have restarted as a follower.
    fn is_led(&self) -> bool {
        let silence = self.context.now_ms().saturating_sub(self.candidacy.heard.load(Ordering::Relaxed));
        self.is_leader() || u128::from(silence) < (self.context.timing.election_max * 2).as_millis()
    }

    /// Lets a replica with a full disk campaign if the shard has long had no leader. Called periodically.
    pub(super) fn consider_standing(&self) {
        let transport = &self.context.transport;
        let may = !transport.has_room(transport.node()) && !self.is_quarantined() && self.is_able_to_stand();
        if !may || self.leads_if_elected() || self.is_led() {
            if self.candidacy.leaderless.swap(0, Ordering::AcqRel) != 0 {
                self.set_elections();
            }
            return;
        }
        let now = self.context.now_ms().max(1);
        let since = self
            .candidacy
            .leaderless
            .compare_exchange(0, now, Ordering::AcqRel, Ordering::Acquire)
            .unwrap_or_else(|at| at);
        let max_wait = self.context.timing.election_max * LEADERLESS_TIMEOUTS;
        if since != 0 && u128::from(now.saturating_sub(since)) >= max_wait.as_millis() {
            self.raft.runtime_config().elect(true);
        }
    }
}
