//! Hibernation: the replicas of an idle shard agree to stop their Raft heartbeats and election timers.
//!
//! When the shard is idle and its followers are up to date, the leader stops its heartbeats, waits for the last to
//! arrive, and asks the other replicas to hibernate. A follower agrees if it has the same leader and term, and has
//! applied the same last entry. If all agree, the leader hibernates too. Otherwise its next heartbeat wakes them.
//! Replicas on unreachable nodes are skipped if the others form a majority.
//!
//! Heartbeats between nodes then replace the shard's own. If the leader's node fails, restarts or becomes unable to lead,
//! the followers wake and hold an election. If a follower's node returns or restarts, the leader wakes.
//!
//! A hibernated shard serves linearizable reads, because their confirmation needs no heartbeats (see `confirm`).
//!
//! Invariants: safety never depends on hibernation, because a hibernated replica only refrains from campaigning, and
//! any write or Raft message wakes it. A request or node that arrives during the agreement is never missed, because
//! each side sets its own flag before it reads the other's.
//!
//! Not here: node liveness (`transport::peers`); the timer that triggers hibernation (`maintenance`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{StreamExt as _, future};
use kv_proto::ids::NodeId;
use kv_proto::pb::raft::v1::{Frame, FrameKind};

use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;

use super::Replica;
use super::quorum::has_majority;
use crate::tasks::SpawnBoxed as _;
use crate::transport::{self, Alive, CallError, Hibernate};
use crate::types::Role;

/// This many read rounds within this time keep a shard awake. Its heartbeats then cost little in comparison, and its
/// next write needs no extra round trip.
const BUSY_READ_ROUNDS: u64 = 50;
const BUSY_READ_WINDOW_MS: u64 = 500;

/// A hibernated replica's role, with the process incarnations of the nodes that it monitors.
#[derive(Clone, Debug)]
enum HibernatedRole {
    /// The followers' nodes, with `None` for unreachable ones.
    Leads(Arc<[(NodeId, Option<u64>)]>),
    Follows {
        leader_node: NodeId,
        incarnation: u64,
    },
}

/// A replica's hibernation state and time of last use.
pub(super) struct Hibernation {
    /// Milliseconds since the context began.
    last_used: AtomicU64,
    /// Mirrors whether `asleep` is `Some`, for lock-free checks by requests and periodic tasks.
    hibernated: AtomicBool,
    asleep: Mutex<Option<HibernatedRole>>,
    /// Whether the leader is negotiating hibernation.
    dozing: AtomicBool,
    read_rounds: AtomicU64,
    /// When `read_rounds` last reached a multiple of [`BUSY_READ_ROUNDS`].
    read_window_start: AtomicU64,
}

impl Hibernation {
    /// Creates the state of an awake replica that was last used at `now_ms`.
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            last_used: AtomicU64::new(now_ms),
            hibernated: AtomicBool::new(false),
            asleep: Mutex::new(None),
            dozing: AtomicBool::new(false),
            read_rounds: AtomicU64::new(0),
            read_window_start: AtomicU64::new(now_ms),
        }
    }

    /// Returns whether the leader is negotiating hibernation, and so sends no heartbeats.
    pub(super) fn is_dozing(&self) -> bool {
        self.dozing.load(Ordering::Acquire)
    }
}

/// The plan for hibernating an idle shard.
struct HibernationPlan {
    proposal: Hibernate,
    /// The replicas that must agree.
    here: Vec<(u64, NodeId)>,
    /// As in [`HibernatedRole::Leads`].
    nodes: Arc<[(NodeId, Option<u64>)]>,
}

impl Replica {
    /// Returns whether the replica is hibernated.
    #[must_use]
    pub fn is_hibernated(&self) -> bool {
        self.sleep.hibernated.load(Ordering::SeqCst)
    }

    /// Resets the idle timer and wakes the replica.
    pub(super) fn touch_and_wake(&self) {
        self.touch();
        self.wake();
    }

    /// Counts a read round, and wakes the replica if they are frequent.
    pub(super) fn count_read_round(&self) {
        let rounds = self.sleep.read_rounds.fetch_add(1, Ordering::Relaxed) + 1;
        if rounds.is_multiple_of(BUSY_READ_ROUNDS) {
            let now = self.context.now_ms();
            if now <= self.sleep.read_window_start.swap(now, Ordering::Relaxed) + BUSY_READ_WINDOW_MS {
                self.touch_and_wake();
            }
        }
    }

    /// Resets the idle timer.
    pub(super) fn touch(&self) {
        self.sleep.last_used.store(self.context.now_ms(), Ordering::SeqCst);
    }

    /// Wakes the replica. Returns whether it was hibernated. Its election timer expired long ago, so it first gives the
    /// leader an election timeout to resume its heartbeats.
    pub(super) fn wake(&self) -> bool {
        if !self.is_hibernated() {
            return false;
        }
        let slept = {
            let mut slot = self.sleep.asleep.lock();
            let Some(slept) = slot.take() else { return false };
            // Hold the lock throughout, so that waking cannot interleave with hibernating again.
            self.begins_to_ask();
            self.delay_campaign(self.context.timing.election_min);
            self.mark_awake();
            self.touch();
            slept
        };
        self.context.metrics.wakes.inc();
        tracing::debug!(shard = %self.shard, replica = %self.replica, ?slept, "replica woke from hibernation");
        if let HibernatedRole::Leads(_) = slept
            && let Some(replica) = self.arc()
        {
            self.tasks.spawn_boxed(async move {
                // Fails only if the replica is stopping.
                let _ = replica.raft.trigger().heartbeat().await;
            });
        }
        true
    }

    fn mark_awake(&self) {
        self.sleep.hibernated.store(false, Ordering::SeqCst);
        self.context.replicas.start_polling(self.shard);
    }

    /// Hibernates the replica unless it was used after `used_before`. Returns whether it hibernated.
    fn sleep(&self, asleep: HibernatedRole, used_before: u64) -> bool {
        let mut slot = self.sleep.asleep.lock();
        self.sleep.hibernated.store(true, Ordering::SeqCst);
        if self.sleep.last_used.load(Ordering::SeqCst) != used_before || self.stopping.is_cancelled() {
            self.mark_awake();
            return false;
        }
        self.candidacy.leaderless.store(0, Ordering::Release);
        self.set_elections();
        *slot = Some(asleep);
        true
    }

    /// Starts hibernating the shard if this replica leads it and it has been idle for `after`.
    pub(super) fn consider_hibernation(&self, after: Duration) {
        if self.is_hibernated() || !self.is_leader() || !self.is_idle_for(after) || self.quiet().is_none() {
            return;
        }
        if self.sleep.dozing.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(replica) = self.arc() {
            self.tasks.spawn_boxed(replica.agree_on_sleep());
        }
    }

    fn is_idle_for(&self, after: Duration) -> bool {
        let idle = self.context.now_ms().saturating_sub(self.sleep.last_used.load(Ordering::SeqCst));
        Duration::from_millis(idle) >= after && self.proposals.is_idle() && self.reads.is_idle() && self.locks.is_idle()
    }

    async fn agree_on_sleep(self: Arc<Self>) {
        let agreed = self.stopping.run_until_cancelled(self.ask_all_to_sleep()).await;
        self.sleep.dozing.store(false, Ordering::Release);
        if agreed == Some(true) {
            self.context.metrics.hibernations.inc();
            tracing::debug!(shard = %self.shard, "shard hibernated");
        } else if agreed == Some(false) {
            self.begins_to_ask();
            // Wake the followers that already agreed. This fails only if the replica is stopping.
            let _ = self.raft.trigger().heartbeat().await;
            // Do not retry at the next poll.
            self.touch();
        }
    }

    async fn ask_all_to_sleep(&self) -> bool {
        let used_before = self.sleep.last_used.load(Ordering::SeqCst);
        // Heartbeats have stopped. Wait for the last to arrive, or it would wake a follower again.
        tokio::time::sleep(self.context.timing.heartbeat + self.context.transport.farthest()).await;
        let Some(HibernationPlan { proposal, here, nodes }) = self.quiet() else { return false };
        let body = transport::encode_hibernate(&proposal);
        // Time out before the other followers would start an election.
        let within = self.votes_within();
        let asked = here.into_iter().map(|(replica, node)| {
            let answer = self.send(node, replica, FrameKind::Hibernate, body.clone(), within);
            async move { answer.await.is_ok_and(|answer| transport::decode_agreement(&answer).unwrap_or(false)) }
        });
        // Stop at the first refusal.
        let all = asked.collect::<FuturesUnordered<_>>().all(future::ready).await;
        if !all || !self.sleep(HibernatedRole::Leads(Arc::clone(&nodes)), used_before) {
            return false;
        }
        // A node that returned before this point did not wake the leader.
        if have_come(&nodes, &self.context.transport.watch_alive().borrow()) {
            self.wake();
        }
        true
    }

    /// Returns a plan if this replica leads, a majority is live and responding, and all live followers are up to date.
    fn quiet(&self) -> Option<HibernationPlan> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let status = self.status_of(&metrics);
        let settled = status.role == Role::Leader
            && !status.joint
            && status.committed == status.last
            && status.applied == status.last
            && status.followers.len() + 1 == status.voters.len() + status.learners.len()
            && self.since_answer(&metrics).is_none_or(|since| since < self.round_within());
        // Use the published liveness, so that any later change triggers a notification.
        let alive = self.context.transport.watch_alive();
        let alive = alive.borrow();
        let here = || status.followers.iter().filter(|follower| alive.contains_key(&follower.node));
        let counts = |voter| voter == self.replica.0 || here().any(|follower| follower.replica.0 == voter);
        let quiet = settled
            && has_majority(metrics.membership_config.membership(), counts)
            && here().all(|follower| follower.lag == 0);
        quiet.then(|| HibernationPlan {
            proposal: Hibernate { vote: metrics.vote, last: metrics.last_applied },
            here: here().map(|follower| (follower.replica.0, follower.node)).collect(),
            nodes: status
                .followers
                .iter()
                .map(|follower| (follower.node, alive.get(&follower.node).copied()))
                .collect(),
        })
    }

    /// Handles the leader's request to hibernate.
    pub(super) fn handle_hibernate(&self, leader_node: NodeId, body: &[u8]) -> Result<Bytes, String> {
        let proposal = transport::decode_hibernate(body).map_err(|e| e.to_string())?;
        let used_before = self.sleep.last_used.load(Ordering::SeqCst);
        let same = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow_watched();
            metrics.vote == proposal.vote
                && metrics.last_applied == proposal.last
                && metrics.last_log_index == proposal.last.map(|last| last.index)
        };
        let incarnation = self.context.transport.watch_alive().borrow().get(&leader_node).copied();
        let agreed = same
            && !self.is_leader()
            && self.can_lead_from(leader_node)
            && incarnation.is_some_and(|incarnation| {
                self.sleep(HibernatedRole::Follows { leader_node, incarnation }, used_before)
            });
        // A change of fitness before this point did not wake the replica.
        if !self.can_lead_from(leader_node) {
            self.wake();
        }
        Ok(transport::encode_agreement(agreed))
    }

    fn can_lead_from(&self, node: NodeId) -> bool {
        !self.context.transport.fitness(node).prevents_leading()
    }

    /// Returns whether the replica is hibernated and its leader's process is alive and able to lead.
    pub(super) fn sleeps_under_living_leader(&self) -> bool {
        match &*self.sleep.asleep.lock() {
            None => false,
            Some(HibernatedRole::Leads(_)) => true,
            Some(HibernatedRole::Follows { leader_node, incarnation }) => {
                let transport = &self.context.transport;
                self.can_lead_from(*leader_node)
                    && transport.alive(*leader_node)
                    && transport.watch_alive().borrow().get(leader_node) == Some(incarnation)
            }
        }
    }

    /// Asks the leader to wake. If that fails, this replica may campaign at once.
    pub(super) fn wake_leader(self: Arc<Self>) {
        let Some(leader) = self.leader().filter(|leader| leader.replica != self.replica) else { return };
        if self.context.transport.is_suspected(leader.node) {
            // Campaigning at once would compete with the early election that has woken this replica.
            return;
        }
        let within = self.context.timing.election_min;
        let woken = self.send(leader.node, leader.replica.0, FrameKind::Wake, Bytes::new(), within);
        self.tasks.clone().spawn_boxed(async move {
            if let Err(error) = woken.await {
                tracing::debug!(%error, "cannot wake the leader");
                // Keep the delay if this replica has meanwhile voted for a successor.
                if self.leader() == Some(leader) {
                    self.delay_campaign(Duration::ZERO);
                }
            }
        });
    }

    /// Wakes a hibernated leader when a follower's node returns, and a hibernated follower when its leader's node fails,
    /// restarts or becomes unable to lead. Followers campaign at staggered times, to avoid a split vote.
    pub(super) fn nodes_changed(&self, alive: &Alive) {
        if !self.is_hibernated() {
            return;
        }
        let Some(asleep) = self.sleep.asleep.lock().clone() else { return };
        let leader_node = match asleep {
            HibernatedRole::Leads(nodes) => {
                if have_come(&nodes, alive) {
                    self.wake();
                }
                return;
            }
            HibernatedRole::Follows { leader_node, incarnation }
                if alive.get(&leader_node) == Some(&incarnation) && self.can_lead_from(leader_node) =>
            {
                return;
            }
            HibernatedRole::Follows { leader_node, .. } => leader_node,
        };
        let delay = self.context.timing.election_min * self.rank_without(leader_node);
        if self.wake() {
            self.delay_campaign(delay);
        }
    }

    /// Returns the number of voters with a lower id on live nodes other than `lost`.
    fn rank_without(&self, lost: NodeId) -> u32 {
        let status = self.standing();
        let before = status
            .voters
            .iter()
            .filter(|(replica, node)| *replica < self.replica && *node != lost && self.context.transport.alive(*node));
        u32::try_from(before.count()).unwrap_or(u32::MAX)
    }

    pub(super) fn send(
        &self,
        node: NodeId,
        replica: u64,
        kind: FrameKind,
        body: Bytes,
        within: Duration,
    ) -> impl Future<Output = Result<Bytes, CallError>> + Send + use<> {
        self.context.transport.inner().link(node).call(
            Frame {
                shard_id: self.shard.0,
                from_replica_id: self.replica.0,
                to_replica_id: replica,
                kind: kind.into(),
                body,
                ..Frame::default()
            },
            within,
        )
    }
}

/// Returns whether any of `nodes` has become reachable or has restarted.
fn have_come(nodes: &[(NodeId, Option<u64>)], alive: &Alive) -> bool {
    nodes.iter().any(|(node, incarnation)| alive.get(node).is_some_and(|now| Some(*now) != *incarnation))
}
