//! Replaces a leader whose node is unfit.
//!
//! A leader whose disk hangs, or that lacks links in both directions with a majority, cannot transfer its leadership. It
//! *resigns*: it stops serving and sending appends, as if it were partitioned. That needs no disk write and no message.
//! Its followers wake when they see the fault themselves, and hold an ordinary election once its lease has ended.
//!
//! The others may be unable to elect a successor. The leader therefore sends heartbeats again after a while, or when the
//! fault ends. It then either learns of the new term, or is acknowledged by a quorum and resumes in its own term.
//!
//! A leader whose disk is merely slow, or that is on probation, transfers its leadership to a fitter voter.
//!
//! Invariants: a leader resigns only while the other voters have a majority on live nodes that are in service; safety
//! depends on nothing in this module, because Raft cannot distinguish a resignation from lost messages.
//!
//! Not here: detecting the faults (`transport::fitness`); a leader without a quorum (`quorum`).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use kv_proto::pb::raft::v1::FrameKind;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::unconstrained;

use super::Replica;
use super::quorum::{has_majority, node_of};
use crate::clock::millis;
use crate::tasks::SpawnBoxed as _;
use crate::transport::Fitness;
use crate::types::{LeaderInfo, Membership};

/// The election timeouts for which a resigned leader is silent, besides the syncs of an election. That is enough for
/// several rounds.
const SILENT_TIMEOUTS: u32 = 10;

/// A leader that has resumed waits twice as long before each further resignation, up to this many doublings.
const RETRY_DOUBLINGS_MAX: u32 = 6;

/// The pause after a failed transfer to a fitter voter.
const HANDOVER_BACKOFF: Duration = Duration::from_secs(2);

/// The pause after a successful transfer. The successor may refuse to lead for another reason, and transfer it back.
const HANDOVER_INTERVAL_MIN: Duration = Duration::from_secs(30);

/// A replica's state for giving up its leadership. Times are in milliseconds since the context started.
#[derive(Default)]
pub(super) struct Resignation {
    state: Mutex<State>,
    /// Wakes the task that publishes the leader, which is the only waiter.
    pub(super) changed: Notify,
    /// Wakes the requests in progress.
    began: Notify,
}

#[derive(Default)]
struct State {
    resigned: Option<Resigned>,
    /// The resignations since the fault began that produced no successor.
    failures: u32,
    resigns_from: u64,
    hands_over_from: u64,
}

#[derive(Clone, Copy)]
struct Resigned {
    term: u64,
    since: u64,
    has_woken_followers: bool,
}

/// Whether a replica should lead, given the fitness of its shard's voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    Lead,
    HandOver,
    Resign,
}

/// Decides for the replica `own`. `fitness_of` returns `None` for a replica whose node is not alive.
fn duty(membership: &Membership, own: u64, fitness_of: impl Fn(u64) -> Option<Fitness>) -> Duty {
    let fitness = fitness_of(own).unwrap_or_default();
    let are_most = |is_counted: &dyn Fn(u64, Fitness) -> bool| {
        has_majority(membership, |voter| fitness_of(voter).is_some_and(|fitness| is_counted(voter, fitness)))
    };
    let can_work = !fitness.is_out_of_service() && are_most(&|_, voter| !voter.is_one_way);
    if !can_work {
        let has_successors = are_most(&|voter, fitness| voter != own && !fitness.is_out_of_service());
        return if has_successors { Duty::Resign } else { Duty::Lead };
    }
    let has_fitter = membership.voter_ids().filter_map(&fitness_of).any(|voter| voter.handicap() < fitness.handicap());
    if has_fitter && are_most(&|_, voter| voter.cause.is_none()) { Duty::HandOver } else { Duty::Lead }
}

impl Replica {
    fn duty(&self) -> Duty {
        let transport = &self.context.transport;
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let membership = membership.membership();
        duty(membership, self.replica.0, |replica| {
            node_of(membership, replica).filter(|node| transport.alive(*node)).map(|node| transport.fitness(node))
        })
    }

    /// Returns whether this replica would resign if it were elected.
    pub(super) fn would_resign(&self) -> bool {
        self.context.transport.is_impaired() && self.duty() == Duty::Resign
    }

    /// Returns whether this replica has resigned in its current term. Raft still considers it the leader.
    pub(super) fn has_resigned(&self) -> bool {
        self.resignation.state.lock().resigned.is_some()
    }

    /// Returns the leader to publish when Raft names `elected`, and forgets the resignation of an earlier term.
    pub(super) fn unless_resigned(&self, elected: Option<LeaderInfo>) -> Option<LeaderInfo> {
        let own_term = elected.filter(|leader| leader.replica == self.replica).map(|leader| leader.term);
        let mut state = self.resignation.state.lock();
        state.resigned = state.resigned.filter(|resigned| Some(resigned.term) == own_term);
        elected.filter(|_| state.resigned.is_none())
    }

    /// Completes once this replica has resigned.
    pub(super) async fn resigned(&self) {
        let began = self.resignation.began.notified();
        if !self.has_resigned() {
            began.await;
        }
    }

    /// Gives up the leadership if this replica should not lead. Called when a node's fitness changes, and periodically
    /// while this node is impaired.
    pub(super) fn consider_fitness(self: &Arc<Self>) {
        let Some(leader) = self.leader().filter(|leader| leader.replica == self.replica) else { return };
        let (duty, now) = (self.duty(), self.context.now_ms());
        let mut state = self.resignation.state.lock();
        if duty != Duty::Resign {
            (state.failures, state.resigns_from) = (0, 0);
        }
        match duty {
            Duty::HandOver if now >= state.hands_over_from => {
                state.hands_over_from = now + millis(HANDOVER_INTERVAL_MIN);
                self.tasks.spawn_boxed(Arc::clone(self).hand_over_to_fitter_voter());
            }
            Duty::Resign if now >= state.resigns_from && state.resigned.is_none() => {
                state.resigned = Some(Resigned { term: leader.term, since: now, has_woken_followers: false });
                self.outbound.suspend_appends(Some(leader.term));
                drop(state);
                tracing::info!(shard = %self.shard, term = leader.term, "resigning, because this node cannot work as the leader");
                self.resignation.changed.notify_one();
                self.resignation.began.notify_waiters();
                self.touch_and_wake();
            }
            Duty::Lead | Duty::HandOver | Duty::Resign => {}
        }
    }

    async fn hand_over_to_fitter_voter(self: Arc<Self>) {
        let transport = &self.context.transport;
        let successor = self.best_successor_below(transport.fitness(transport.node()).handicap());
        // The transfer logs its result.
        let transfer = async { self.transfer_leader(successor?).await.ok() };
        if self.stopping.run_until_cancelled(transfer).await.flatten().is_none() {
            self.resignation.state.lock().hands_over_from = self.context.now_ms() + millis(HANDOVER_BACKOFF);
        }
    }

    /// Keeps a resigned leader silent, or finds out whether it was replaced. Called once per heartbeat interval.
    pub(super) fn review_resignation(&self) {
        let Some(Resigned { term, since, has_woken_followers }) = self.resignation.state.lock().resigned else {
            return;
        };
        let (timing, now) = (&self.context.timing, self.context.now_ms());
        // A Raft core that waits for a hung disk to save a newer vote cannot step down.
        if self.log.recent_vote().is_some_and(|(vote, _)| vote.leader_id.term > term) {
            return;
        }
        let silence = timing.election_max * SILENT_TIMEOUTS + self.context.transport.slowest_peer_write();
        if now < since + millis(silence) && self.would_resign() {
            self.outbound.suspend_appends(Some(term));
            // Followers that wake by themselves campaign in turn, so they go first.
            if !has_woken_followers && now >= since + millis(timing.heartbeat * 2) {
                self.wake_followers();
            }
            return;
        }
        self.outbound.suspend_appends(None);
        let acknowledged = self.raft.metrics().borrow_watched().last_quorum_acked;
        if acknowledged.is_none_or(|acknowledged| acknowledged.into_inner().elapsed() >= self.round_within()) {
            let _ = unconstrained(self.raft.trigger().heartbeat()).now_or_never();
            return;
        }
        tracing::info!(shard = %self.shard, term, "resuming as the leader, because no successor was elected");
        let mut state = self.resignation.state.lock();
        let resigns_from = now + millis(silence * 2_u32.pow(state.failures.min(RETRY_DOUBLINGS_MAX)));
        *state = State { resigned: None, failures: state.failures.saturating_add(1), resigns_from, ..*state };
        self.resignation.changed.notify_one();
    }

    /// Wakes the hibernated followers of builds up to 0.1.1, which do not notice that their leader is unfit.
    fn wake_followers(&self) {
        if let Some(resigned) = &mut self.resignation.state.lock().resigned {
            resigned.has_woken_followers = true;
        }
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        let membership = membership.membership();
        let followers = membership.voter_ids().filter(|voter| *voter != self.replica.0);
        for (voter, node) in followers.filter_map(|voter| Some((voter, node_of(membership, voter)?))) {
            // The frame is queued at once, and its response is not needed.
            drop(self.send(node, voter, FrameKind::Wake, Bytes::new(), self.context.timing.election_min));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use kv_proto::pb::admin::v1::UnfitCause;

    use super::*;
    use crate::types::Member;

    /// Decides for the first voter. A voter is fit (`.`), dead (`x`), hung (`h`), slow (`s`), on probation (`p`), or has
    /// only one link with the first (`1`).
    fn duty_of(voters: &str) -> Duty {
        let members: BTreeMap<_, _> = (0..voters.len() as u64).map(|id| (id, Member { node: id })).collect();
        duty(&Membership::from(members), 0, |voter| {
            let state = voters.as_bytes()[usize::try_from(voter).unwrap()];
            let cause = match state {
                b'h' => Some(UnfitCause::HungDisk),
                b's' => Some(UnfitCause::SlowDisk),
                _ => None,
            };
            (state != b'x').then_some(Fitness { cause, is_on_probation: state == b'p', is_one_way: state == b'1' })
        })
    }

    #[test]
    fn a_leader_that_cannot_work_resigns_only_if_the_others_can_elect_a_successor() {
        for voters in ["h..", "hpp", "hs.", "h...x", "hh...", ".11", "p11", ".111.", ".11x."] {
            assert_eq!(duty_of(voters), Duty::Resign, "{voters}");
        }
        for voters in ["h", "h.", "h.x", "hh.", "h..xx", ".1", ".1x", ".xx"] {
            assert_eq!(duty_of(voters), Duty::Lead, "{voters}");
        }
    }

    #[test]
    fn a_fit_leader_with_a_majority_stays_despite_unfit_followers() {
        for voters in ["...", ".h.", ".hh", ".1.", ".11..", ".ss", ".pp"] {
            assert_eq!(duty_of(voters), Duty::Lead, "{voters}");
        }
    }

    #[test]
    fn a_slow_or_recovering_leader_hands_over_only_to_a_fitter_voter_with_a_fit_majority() {
        for voters in ["s..", "spp", "p..", "pp.", "p.x"] {
            assert_eq!(duty_of(voters), Duty::HandOver, "{voters}");
        }
        for voters in ["s", "sss", "ss.", "s.x", "ppp", "pp1", "psp"] {
            assert_eq!(duty_of(voters), Duty::Lead, "{voters}");
        }
    }
}
