//! A running replica of a shard. It combines Raft, the log and the data behind the API that the rest of the node uses
//! to write, read and change membership.
//!
//! Invariants: a node runs at most one Raft instance per replica; an unexpected stop of Raft immediately reports a
//! fatal error; all of a replica's tasks have ended when [`Replica::stop`] returns.
//!
//! Not here: deciding which replicas a node hosts (kv-node, `cluster`).

mod batching_delay;

mod confirm;

mod context;

mod replica_set;

mod maintenance;

mod purge;

pub(crate) mod orphan_logs;

mod proposals;
mod proposal_queue;
mod absences;
mod entry;

mod completions;
mod slow_replies;

mod pacing;
mod bulk_window;

mod reads;

mod inbound;
mod locks;
mod disk_promises;
mod disk_waits;
mod replay;

mod failover;

mod hibernation;

mod elections;

mod resignation;

mod leader_transfer;

mod merge;
mod split;
mod unapplied_splits;

mod expiry;
mod leases;
mod retention;
mod initial_group;
mod key_index;

mod membership;

mod status;

mod quorum;

mod load;

mod checks;

mod errors;

#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::blocking::spawn_blocking;
use crate::opaque::Opaque;
use crate::tasks::SpawnBoxed as _;
use futures::future::BoxFuture;
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_proto::key_range::KeyRange;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::ForwardToLeader;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::checks::CheckOutcome;
pub use self::completions::{ProposeResult, ProposeResults, ResultSlot};
pub use self::context::{ContextParts, DiskSpace, ExpiredKey, RaftContext};
pub use self::disk_promises::DiskPromise;
pub use self::errors::{MembershipError, ProposeError, ReadError, StartError};
pub use self::initial_group::InitialGroup;
pub use self::load::{NoSplitPoint, SplitRules};
pub use self::locks::LockRelease;
pub use self::pacing::PacedWrite;
pub use self::reads::ReadMode;
pub use self::replica_set::Listing;

use self::checks::Checks;
use self::context::Shared;
use self::disk_promises::Promises;
use self::elections::Candidacy;
use self::failover::Failover;
use self::hibernation::Hibernation;
use self::leader_transfer::LeaderTransfer;
use self::load::Load;
use self::proposals::Proposals;
use self::quorum::QuorumMonitor;
use self::reads::Reads;
use self::replay::{StartedRaft, start_raft};
use self::resignation::Resignation;
use self::retention::DesiredRetention;
use crate::data_engine::{
    CreateError, DataEngine, DataError, LeaseIndex, Locks, NewReplica, NextExpiry, ReplicaRecord,
};
use crate::failpoint;
use crate::log_store::{LogEngine, LogStore};
use crate::pins::PinSet;
use crate::state_machine::{EntryReads, StateMachine};
use crate::transport::{Outbound, ReplicaAddress};
use crate::types::{LeaderInfo, ShardRaft};

/// The parameters for starting a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaSpec {
    /// The shard.
    pub shard: ShardId,
    /// The replica.
    pub replica: ReplicaId,
    /// The encoded keys it holds; used only when it is created.
    pub range: KeyRange,
    /// The version of the range; used only when the replica is created.
    pub range_epoch: u64,
    /// How long overwritten versions are kept; used only when it is created.
    pub retention: Duration,
    /// Whether the shard belongs to an etcd keyspace; used only when the replica is created.
    pub counts_revisions: bool,
    /// Bootstraps the group if, and only if, the log is empty.
    pub initialize: Option<InitialGroup>,
}

/// A running replica.
pub struct Replica {
    shard: ShardId,
    replica: ReplicaId,
    context: Opaque<Shared>,
    raft: Opaque<openraft::Raft<ShardRaft, StateMachine>>,
    this: Weak<Self>,
    proposals: Proposals,
    bulk_window: parking_lot::Mutex<bulk_window::BulkWindow>,
    reads: Reads,
    entry_reads: Arc<EntryReads>,
    load: Load,
    log: LogStore,
    outbound: Arc<Outbound>,
    /// The last log indexes of outgoing snapshots, whose receivers need the entries after them.
    needed: PinSet<u64>,
    leader: watch::Sender<Option<LeaderInfo>>,
    /// Whether `leader` names this replica. It changes under the lock of `leader`, and is read without it.
    leads: AtomicBool,
    sleep: Hibernation,
    silence: QuorumMonitor,
    candidacy: Candidacy,
    failover: Failover,
    handover: LeaderTransfer,
    promises: Promises,
    /// Whether a task is transferring the leadership, because this replica waits for disk space.
    offers_leadership: AtomicBool,
    resignation: Resignation,
    /// The latest term in which this replica has led.
    led_term: AtomicU64,
    expiries: Arc<NextExpiry>,
    /// The leases and their attached keys.
    leased: Arc<LeaseIndex>,
    locks: Arc<Locks>,
    /// Whether a task is removing expired keys.
    removes_expired: AtomicBool,
    ends_leases: AtomicBool,
    builds_key_index: AtomicBool,
    releases: parking_lot::Mutex<leases::ReleaseQueue>,
    availability: parking_lot::Mutex<leases::Availability>,
    /// None outside etcd keyspaces.
    etcd_state: parking_lot::Mutex<Option<leases::EtcdState>>,
    retention: DesiredRetention,
    /// Last index known to be applied durably.
    durable: AtomicU64,
    checks: Checks,
    /// The log index of the check that quarantined the replica.
    quarantined: watch::Receiver<Option<u64>>,
    changing: tokio::sync::Mutex<()>,
    tasks: TaskTracker,
    stopping: CancellationToken,
    machine_is_left: Arc<AtomicBool>,
}

impl Replica {
    /// Opens or creates a local replica. When this returns, it accepts messages and reports its stored membership. The
    /// future is boxed, or the caller's crate would compile all of openraft.
    pub fn start(context: &RaftContext, spec: ReplicaSpec) -> BoxFuture<'_, Result<Arc<Self>, StartError>> {
        Box::pin(Self::open(context, spec))
    }

    async fn open(context: &RaftContext, spec: ReplicaSpec) -> Result<Arc<Self>, StartError> {
        let shared = context.shared().clone();
        let shard = spec.shard;
        let replica = spec.replica;
        let _alone = context.shared().start_locks.lock(shard).await;
        if shared.replica(shard).is_some() {
            return Err(StartError::Running(shard));
        }
        failpoint!("replica.start", await);
        let (record, created) = open_data(&shared.data, &spec).await?;
        failpoint!("replica.data_opened", await);
        let is_new = created || (record.is_new_split_child() && !shared.log.shards().contains_key(&shard));
        let mut store = open_log(&shared.log, &record).await?;
        let mut first_leader = None;
        let is_empty = record.applied.is_none() && store.bounds().last_log_id.is_none();
        if let Some(group) = spec.initialize.filter(|group| is_empty && group.voters.contains_key(&replica)) {
            group.write_to(&mut store).await?;
            first_leader = Some(group.first_leader);
        }
        let StartedRaft { raft, views, needed, machine_is_left, disk_gate, entry_reads, outbound } =
            start_raft(&shared, ReplicaAddress { shard, replica }, &store).await?;
        let replica_state = shared.data.replica_state(shard)?;
        let quarantined = replica_state.watch_quarantine();
        let expiries = Arc::clone(&replica_state.expiries);
        let leased = Arc::clone(&replica_state.leased);
        let locks = Arc::clone(&replica_state.locks);
        // The metrics list no voters until the Raft core first publishes them, which needs no I/O without
        // `enable_leader_restore`. If the core fails, `observe` reports it.
        let _ = raft.metrics().changed().await;

        let started = Arc::new_cyclic(|this| Self {
            shard,
            replica,
            raft: Opaque::new(raft),
            this: Weak::clone(this),
            proposals: Proposals::default(),
            bulk_window: parking_lot::Mutex::default(),
            reads: Reads::default(),
            entry_reads,
            load: Load::default(),
            log: store,
            outbound,
            needed,
            leader: watch::Sender::new(None),
            leads: AtomicBool::new(false),
            sleep: Hibernation::new(shared.now_ms()),
            silence: QuorumMonitor::default(),
            candidacy: Candidacy::new(is_new),
            failover: Failover::default(),
            handover: LeaderTransfer::default(),
            promises: Promises::default(),
            offers_leadership: AtomicBool::new(false),
            resignation: Resignation::default(),
            led_term: AtomicU64::new(0),
            expiries,
            leased,
            locks,
            removes_expired: AtomicBool::new(false),
            ends_leases: AtomicBool::new(false),
            builds_key_index: AtomicBool::new(false),
            releases: parking_lot::Mutex::default(),
            availability: parking_lot::Mutex::new(leases::Availability::new(is_new)),
            etcd_state: parking_lot::Mutex::default(),
            retention: DesiredRetention::default(),
            durable: AtomicU64::new(record.applied.map_or(0, |applied| applied.index)),
            checks: Checks::new(),
            quarantined,
            changing: tokio::sync::Mutex::new(()),
            tasks: TaskTracker::new(),
            stopping: CancellationToken::new(),
            machine_is_left,
            context: shared,
        });
        disk_gate.allow_waits(started.stopping.clone());
        failpoint!("replica.begun");
        if !started.context.register(&started) {
            let _ = started.raft.shutdown().await;
            return Err(StartError::Running(shard));
        }
        if first_leader.is_some_and(|leader| leader != replica) {
            started.await_first_leader();
        }
        started.set_elections();
        started.tasks.spawn_boxed(Arc::clone(&started).observe());
        started.tasks.spawn_boxed(Arc::clone(&started).take_checks(views));
        started.tasks.spawn_boxed(Arc::clone(&started).follow_quarantine());
        if first_leader.or(record.split_origin.filter(|_| is_new).map(|origin| origin.leader)) == Some(replica) {
            // The other replicas campaign only after their election timeout.
            let _ = started.raft.trigger().elect(false).await;
        }
        tracing::info!(%shard, %replica, is_new, "replica started");
        Ok(started)
    }

    /// The shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The replica.
    #[must_use]
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Returns the leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<LeaderInfo> {
        *self.leader.borrow()
    }

    /// Subscribes to leader changes.
    #[must_use]
    pub fn watch_leader(&self) -> watch::Receiver<Option<LeaderInfo>> {
        self.leader.subscribe()
    }

    /// Whether this replica leads, as far as it knows.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leads.load(Ordering::SeqCst)
    }

    /// Sets whether this replica may lead. If not, it transfers leadership away and does not campaign.
    pub fn set_may_lead(&self, may_lead: bool) {
        if self.candidacy.may_lead.swap(may_lead, Ordering::AcqRel) == may_lead {
            return;
        }
        self.set_elections();
        if !may_lead && let Some(replica) = self.arc() {
            self.tasks.spawn_boxed(replica.step_aside());
        }
    }

    /// Returns whether this replica may lead. A leader that may not is transferring leadership.
    #[must_use]
    pub fn may_lead(&self) -> bool {
        self.candidacy.may_lead.load(Ordering::Acquire)
    }

    /// Stops Raft and waits for all tasks. Queued commands fail, and proposed commands may still apply.
    pub async fn stop(&self) {
        self.stopping.cancel();
        self.context.unregister(self.shard, self.replica);
        self.proposals.fail_waiting(&ProposeError::Stopped);
        failpoint!("replica.stop");
        if let Err(error) = self.raft.try_shutdown().await {
            tracing::warn!(shard = %self.shard, %error, "Raft did not shut down cleanly");
        }
        self.machine_is_left.store(true, Ordering::Release);
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Stops the replica and deletes its data and log. This node never accepts its id again.
    pub async fn destroy(self: Arc<Self>) -> Result<(), StartError> {
        self.stop().await;
        let data = self.context.data.clone();
        let shard = self.shard;
        spawn_blocking(move || data.destroy(shard)).await.map_err(|e| StartError::Consensus(e.to_string()))??;
        failpoint!("replica.destroy", await);
        self.context.log.destroy(shard).await?;
        tracing::info!(%shard, replica = %self.replica, "replica destroyed");
        Ok(())
    }

    fn arc(&self) -> Option<Arc<Self>> {
        self.this.upgrade()
    }

    /// Returns the fatal error, if there was one.
    fn failure(&self) -> Option<String> {
        self.context.failure()
    }

    /// Returns the leader to which openraft redirects a request.
    fn forwarded(&self, forward: &ForwardToLeader<ShardRaft>) -> Option<LeaderInfo> {
        let named = forward.leader_id.zip(forward.leader_node);
        let known = self.leader().filter(|leader| leader.replica != self.replica);
        match named {
            Some((replica, _)) if replica == self.replica.0 => None,
            Some((replica, member)) => {
                let term = self.raft.server_metrics().borrow_watched().vote.leader_id.term;
                Some(LeaderInfo { replica: ReplicaId(replica), node: NodeId(member.node), term })
            }
            None => known,
        }
    }

    /// Tracks the role and the leader until Raft stops.
    async fn observe(self: Arc<Self>) {
        let mut watched = self.raft.server_metrics();
        loop {
            let leader = {
                let metrics = watched.borrow_and_update();
                status::leader(metrics.current_leader, &metrics.vote, metrics.membership_config.membership())
            };
            self.leader_is(self.unless_resigned(leader));
            // The only voter of a shard need not wait for the next poll.
            self.end_campaign_delay();
            tokio::select! {
                biased;
                changed = watched.changed() => if changed.is_err() { break },
                () = self.resignation.changed.notified() => {}
            }
        }
        if !self.stopping.is_cancelled() {
            let reason = match &self.raft.metrics().borrow_watched().running_state {
                Ok(()) => "Raft stopped unexpectedly".to_owned(),
                Err(fatal) => fatal.to_string(),
            };
            self.leader_is(None);
            self.context.fail(&format!("shard {}, replica {}: {reason}", self.shard, self.replica));
            self.proposals.fail_waiting(&ProposeError::Fatal(reason));
        }
    }

    fn leader_is(&self, leader: Option<LeaderInfo>) {
        let leads = |info: Option<LeaderInfo>| info.is_some_and(|info| info.replica == self.replica);
        // Only the observing task changes the leader.
        let before = self.leader();
        if before == leader {
            return;
        }
        // A leader that resumes after a resignation has not won a new term, nor regained a lease that it had given up.
        let term = leader.map_or(0, |leader| leader.term);
        let is_elected = leads(leader) && self.led_term.swap(term, Ordering::Relaxed) != term;
        // Reset this state before the new leadership becomes visible.
        if is_elected {
            self.handover.lease_given_up.store(false, Ordering::SeqCst);
        }
        if leads(leader) {
            self.begins_to_ask();
        }
        self.leader.send_modify(|current| {
            *current = leader;
            self.leads.store(leads(leader), Ordering::SeqCst);
        });
        if is_elected {
            self.context.metrics.elections_won.inc();
            self.context.metrics.timeline.elected(self.shard);
            #[cfg(feature = "sim")]
            crate::simulated::saw(self.shard, crate::simulated::Event::Leads { term });
            tracing::info!(shard = %self.shard, replica = %self.replica, term, "became leader");
        }
        if leads(leader) {
            self.touch_and_wake();
            if !self.leads_if_elected()
                && let Some(replica) = self.arc()
            {
                self.tasks.spawn_boxed(replica.step_aside());
            }
        } else if leads(before) {
            tracing::info!(shard = %self.shard, replica = %self.replica, ?leader, "lost leadership");
            // Commands that wait for a leader transfer are redirected when it ends.
            if !self.proposals.is_paused() {
                self.proposals.fail_waiting(&ProposeError::NotLeader { leader });
            }
        }
    }
}

async fn open_data(data: &DataEngine, spec: &ReplicaSpec) -> Result<(ReplicaRecord, bool), StartError> {
    let held = data.replicas().into_iter().find(|record| record.shard == spec.shard);
    match held {
        Some(record) if record.replica == spec.replica => Ok((record, false)),
        Some(record) => Err(StartError::OtherReplica { shard: spec.shard, held: record.replica, asked: spec.replica }),
        None => {
            let ReplicaSpec { shard, replica, range, range_epoch, retention, counts_revisions, initialize: _ } =
                spec.clone();
            let data = data.clone();
            let new = NewReplica { shard, replica, range, range_epoch, retention, counts_revisions };
            let created = spawn_blocking(move || data.create(new)).await;
            let created = created.map_err(|e| CreateError::Data(DataError::Failed(e.to_string())))?;
            Ok((created?, true))
        }
    }
}

/// Opens the replica's log, or creates an empty one if the replica has applied nothing. It deletes an earlier replica's
/// log, which an interrupted removal leaves because the data is deleted first.
async fn open_log(log: &LogEngine, record: &ReplicaRecord) -> Result<LogStore, StartError> {
    let shard = record.shard;
    let replica = record.replica;
    let found = log.shards().get(&shard).copied();
    if found != Some(replica) {
        // Applied data implies a log, except in a new split child: it came from entries, or from a snapshot after a
        // saved vote. Replica ids only increase on a node, so a higher replica's log is not a leftover.
        let had_log = record.applied.is_some() && !record.is_new_split_child();
        if had_log || found.is_some_and(|found| found > replica) {
            let folder = log.dir().to_owned();
            return Err(StartError::LogLost { shard, replica, folder, found });
        }
        if let Some(held) = found {
            tracing::info!(%shard, %held, %replica, "deleting the leftover log of a destroyed replica");
            log.destroy(shard).await?;
        }
    }
    Ok(log.store(shard, replica)?)
}
