//! The placement controller's loop: poll the nodes, plan, and execute the steps.
//!
//! Invariants:
//! - the controller is active only while this node leads shard 1, which stores the catalog;
//! - a non-empty plan is recomputed from a linearizable read of the catalog before it is executed;
//! - rounds do not overlap.
//!
//! Not here: deciding on steps (`plan`); fetching the nodes' status (`reports`); the steps of a merge (`merges`).

mod merges;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, TryFutureExt as _, stream};
use kv_node_base::config::{Config, live};
use kv_node_base::time::now_ms;
use kv_node_base::{log, stalls};
use kv_node_catalog::current::CurrentCatalog;
use kv_node_catalog::{Records, store, view};
use kv_node_planner::controller::committed::has_members;
use kv_node_planner::controller::downtime::DowntimeTracker;
use kv_node_planner::controller::observed::{Observed, SharedObservation, Sizes};
use kv_node_planner::controller::plan::{awaits_nodes, plan};
use kv_node_planner::controller::restarts::RestartTracker;
use kv_node_planner::controller::step::{AutoSplit, GroupCheck, GroupCondition, GroupStep, GroupStepKind, Step};
use kv_node_planner::controller::transfers::Transfers;
use kv_node_planner::edits::splits;
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::pb::admin::v1::{Shard, SplitShardRequest};
use kv_proto::pb::raft::v1::replica_step_request::Step as WireStep;
use kv_proto::pb::raft::v1::{
    AddLearnerStep, ChangeVotersStep, FindSplitKeyStep, FreezeStep, RemoveLearnerStep, ReplicaStepRequest, ReportStep,
    SplitStep, TransferLeaderStep,
};
use kv_raft::replica::Replica;
use kv_raft::types::LogId;
use kv_raft::{failpoint, ticks};
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::reports::Reports;
use crate::cluster::host::Host;
use crate::cluster::peers::Peers;

/// Minimum interval between idle rounds, and so the delay in noticing an imbalance or the end of an outage.
const IDLE_INTERVAL_MIN: Duration = Duration::from_secs(2);

/// The idle interval grows with the shards, up to [`IDLE_INTERVAL_MAX`], because each round plans for all of them.
const IDLE_INTERVAL_PER_SHARD: Duration = Duration::from_millis(5);
const IDLE_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Interval between rounds while work is in progress.
const BUSY_INTERVAL: Duration = Duration::from_millis(150);

/// A catalog change triggers the next round after this multiple of the last round's duration, at most
/// [`BUSY_INTERVAL`]. A thousand new shards elect their leaders one by one, and every round reads all of them.
const DEBOUNCE_FACTOR: u32 = 4;

/// Interval between checks whether this node leads shard 1.
const LEADERSHIP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Balancing waits until the cluster has been stable for this long, so leaders return gradually after a restart.
const CALM_AFTER: Duration = Duration::from_secs(5);

/// How long the balancer skips a shard after a failed leader transfer.
const TRANSFER_BACKOFF: Duration = Duration::from_secs(30);

/// Interval between refreshes of the shard sizes, which also fetch the status of dormant replicas.
const SIZE_REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// The same while a shard has no size after a split. It is below [`CALM_AFTER`], because the balancer would take
/// such a shard for empty.
const MISSING_SIZE_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

/// How long a shard is not split after no split key was found.
const SPLIT_BACKOFF: Duration = Duration::from_secs(600);

/// Maximum number of concurrent steps on Raft groups.
const STEPS_AT_ONCE: usize = 8;

/// Longest wait for one step on a group, besides its durable writes.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The most durable writes of a step: a change of voters commits two entries, behind one that is in flight.
const STEP_WRITES: u32 = 3;

/// The controller waits this many leases for the lease of a leader that it cannot reach.
const LEASE_MARGIN_FACTOR: u128 = 2;

/// The placement controller. Every node has one, which is active while the node leads shard 1.
pub struct Controller {
    cluster_id: String,
    host: Arc<Host>,
    current: Arc<CurrentCatalog>,
    peers: Peers,
    /// Notified of every catalog change that the controller makes.
    changed: Arc<Notify>,
    disturbed: Instant,
    alive: BTreeSet<u64>,
    /// The downtime of unreachable nodes.
    downtime: DowntimeTracker,
    /// Kept while this controller is inactive.
    restarts: RestartTracker,
    /// The origin of the times in `restarts`.
    created: Instant,
    /// The node's configuration at startup.
    config: Arc<Config>,
    reports: Reports,
    /// When the nodes were last polled.
    last_poll: Instant,
    /// Shards whose leader could not be moved, and when.
    stuck: BTreeMap<u64, Instant>,
    /// Tracks the time since a leader last moved.
    transfers: Transfers,
    /// The last measured shard sizes, and when they were measured.
    sizes: Option<(Instant, Sizes)>,
    /// The latest observation, shared with the admin service; empty while this controller is inactive.
    observation: SharedObservation,
    /// Shards in which no split key was found, and when.
    unsplittable: BTreeMap<u64, Instant>,
    /// The cached catalog records, and the log entry of shard 1 at which they were read.
    read: Option<(Option<LogId>, Arc<Records>)>,
    /// Why the current round could not read or change the catalog. Failed steps on shards show as stuck actions instead.
    failure: Option<String>,
}

impl Controller {
    /// Does nothing before [`Controller::run`].
    #[must_use]
    pub fn new(
        cluster_id: String,
        host: Arc<Host>,
        current: Arc<CurrentCatalog>,
        peers: Peers,
        changed: Arc<Notify>,
    ) -> Self {
        let now = Instant::now();
        Self {
            cluster_id,
            host,
            current,
            peers,
            changed,
            disturbed: now,
            alive: BTreeSet::new(),
            downtime: DowntimeTracker::default(),
            restarts: RestartTracker::default(),
            created: now,
            config: Arc::default(),
            reports: Reports::default(),
            last_poll: now,
            stuck: BTreeMap::new(),
            transfers: Transfers::default(),
            sizes: None,
            observation: SharedObservation::default(),
            unsplittable: BTreeMap::new(),
            read: None,
            failure: None,
        }
    }

    /// Makes the controller publish each observation in this slot.
    #[must_use]
    pub fn publishing_to(self, observation: &SharedObservation) -> Self {
        Self { observation: Arc::clone(observation), ..self }
    }

    /// Sets the node's configuration. Cluster settings override it.
    #[must_use]
    pub fn configured(self, config: Arc<Config>) -> Self {
        Self { config, ..self }
    }

    /// Runs until cancelled. Calls in flight are then abandoned, since the other nodes may be stopping too. The next
    /// controller discovers their outcome, as it would after a crash.
    pub async fn run(mut self, cancel: CancellationToken) {
        let mut leads = false;
        let mut version = self.current.watch();
        while !cancel.is_cancelled() {
            let replica = self.host.replica(SYSTEM_SHARD).filter(|replica| replica.is_leader());
            if leads != replica.is_some() {
                leads = !leads;
                (self.disturbed, self.last_poll) = (Instant::now(), Instant::now());
                self.downtime.forget();
                self.reports = Reports::default();
                (self.transfers, self.sizes) = (Transfers::default(), None);
                self.observation.store(None);
                log::info!(leads, "placement controller");
            }
            let begun = Instant::now();
            let next_round = match replica {
                None => ticks::deadline(LEADERSHIP_POLL_INTERVAL),
                Some(replica) => match cancel.run_until_cancelled(self.round(&replica)).await {
                    Some(true) => {
                        self.reports.invalidate();
                        Instant::now() + BUSY_INTERVAL
                    }
                    Some(false) => ticks::deadline(self.idle_interval()),
                    None => return,
                },
            };
            stalls::record("placement", self.failure.take());
            let rest = (begun.elapsed() * DEBOUNCE_FACTOR).min(BUSY_INTERVAL);
            let changed = async {
                tokio::time::sleep(rest).await;
                version.changed().await
            };
            tokio::select! {
                () = cancel.cancelled() => {}
                () = tokio::time::sleep_until(next_round) => {}
                changed = changed, if leads => {
                    if changed.is_err() {
                        return;
                    }
                }
            }
        }
    }

    fn idle_interval(&self) -> Duration {
        let shards = self.read.as_ref().map_or(0, |(_, records)| records.shards.len());
        let interval = IDLE_INTERVAL_PER_SHARD.saturating_mul(u32::try_from(shards).unwrap_or(u32::MAX));
        interval.clamp(IDLE_INTERVAL_MIN, IDLE_INTERVAL_MAX)
    }

    /// Runs one round. Returns whether work is in progress.
    async fn round(&mut self, replica: &Replica) -> bool {
        let Some(records) = self.local_records().await else { return true };
        let mut observed = self.observe(&records).await;
        observed.calm = self.is_calm(&observed);
        let config = live::apply(&self.config, records.cluster.as_ref().map_or(&[], |cluster| &cluster.settings));
        self.downtime.set_max(config.node_silence_max);
        observed.merge_after_ms = u64::try_from(config.merge_after.as_millis()).unwrap_or(u64::MAX);
        observed.lease_ms =
            u64::try_from(config.election_timeout_max.as_millis() * LEASE_MARGIN_FACTOR).unwrap_or(u64::MAX);
        let passed = std::mem::replace(&mut self.last_poll, Instant::now()).elapsed();
        observed.silent = self.downtime.note(&records, &observed.heard, passed);
        observed.held_off = self.restarts.note(&observed.machines, self.created.elapsed());
        observed.measured = self.transfers.note(&observed.groups, passed);
        self.stuck.retain(|_, since| since.elapsed() < TRANSFER_BACKOFF);
        observed.stuck = self.stuck.keys().copied().collect();
        self.unsplittable.retain(|_, since| since.elapsed() < SPLIT_BACKOFF);
        observed.unsplittable = self.unsplittable.keys().copied().collect();
        let observed = Arc::new(observed);
        self.observation.store(Some(Arc::clone(&observed)));
        if plan(&records, &observed).is_empty() {
            return records.actions.values().any(kv_node_catalog::records::runs) || awaits_nodes(&records, &observed);
        }
        // There is work to do, so plan again from a linearizable read.
        let records = match store::read(replica).await {
            Ok(records) => records,
            Err(error) => {
                log::info!(%error, "the catalog cannot be read now");
                self.failure = Some(format!("the catalog cannot be read: {error}"));
                return true;
            }
        };
        failpoint!("controller.plan", await);
        let steps = plan(&records, &observed);
        self.disturbed = Instant::now();
        let (groups, catalog): (Vec<Step>, Vec<Step>) =
            steps.into_iter().partition(|step| matches!(step, Step::Group(_)));
        for step in catalog {
            let step = match step {
                Step::AutoSplit(split) => self.split(&records, &split).await,
                Step::Merge(merge) => self.merge(&records, &merge).await,
                Step::Catalog { .. } | Step::Group(_) => Some(step),
            };
            if let Some(step) = step
                && !self.change(replica, &records, step).await
            {
                return true;
            }
        }
        let taken = stream::iter(groups).map(|step| self.group(step)).buffer_unordered(STEPS_AT_ONCE);
        let stuck: Vec<u64> = taken.filter_map(futures::future::ready).collect().await;
        self.stuck.extend(stuck.into_iter().map(|shard| (shard, Instant::now())));
        true
    }

    /// Returns the locally applied records. They may be stale, which is harmless because changes are conditional.
    async fn local_records(&mut self) -> Option<Arc<Records>> {
        let view = match self.host.context().data().view(SYSTEM_SHARD) {
            Ok(view) => view,
            Err(error) => {
                log::warn!(%error, "the catalog cannot be read");
                self.failure = Some(format!("the catalog cannot be read: {error}"));
                return None;
            }
        };
        let applied = view.applied();
        if let Some((_, records)) = self.read.as_ref().filter(|(read_at, _)| *read_at == applied) {
            return Some(Arc::clone(records));
        }
        self.reports.invalidate();
        let loaded = kv_raft::blocking::spawn_blocking(move || store::load(&view));
        match loaded.await {
            Ok(Ok(records)) => {
                let records = Arc::new(records);
                self.read = Some((applied, Arc::clone(&records)));
                Some(records)
            }
            Ok(Err(error)) => {
                log::warn!(%error, "the catalog cannot be read");
                self.failure = Some(format!("the catalog cannot be read: {error}"));
                None
            }
            Err(_) => None,
        }
    }

    async fn observe(&mut self, records: &Records) -> Observed {
        let members = records.nodes.values().filter(|node| view::is_member(node)).map(|node| node.node_id);
        // Sizes are costly to measure and change slowly, but must be fresh before an unreachable node's replicas are
        // replaced.
        let known = self.sizes.take().filter(|(asked, sizes)| {
            let has_size =
                |shard: &Shard| sizes.get(&shard.shard_id).is_some_and(|(epoch, _)| *epoch >= shard.range_epoch);
            let is_recent = |shard: &Shard| {
                Duration::from_millis(now_ms().abs_diff(shard.range_changed_ms)) < SIZE_REFRESH_INTERVAL
            };
            let is_complete = records.shards.values().all(|shard| has_size(shard) || !is_recent(shard));
            asked.elapsed() < if is_complete { SIZE_REFRESH_INTERVAL } else { MISSING_SIZE_REFRESH_INTERVAL }
        });
        let without_sizes = known.is_some() && records.nodes.values().all(|node| node.silence.is_none());
        self.reports.poll(&self.peers, members.collect(), without_sizes).await;
        let observed = Observed::new(now_ms(), &self.reports.statuses);
        let (asked, sizes) = known.filter(|_| without_sizes).unwrap_or_else(|| (Instant::now(), observed.sizes()));
        let observed = observed.with_sizes(&sizes);
        self.sizes = Some((asked, sizes));
        observed
    }

    fn is_calm(&mut self, observed: &Observed) -> bool {
        if observed.alive != self.alive {
            self.alive.clone_from(&observed.alive);
            self.disturbed = Instant::now();
        }
        self.disturbed.elapsed() >= CALM_AFTER
    }

    /// Applies a catalog step. Returns false if the write failed, for example because the plan is outdated.
    async fn change(&mut self, replica: &Replica, records: &Records, step: Step) -> bool {
        let Step::Catalog { change, why, check } = step else { return true };
        if let Some(check) = check
            && let Err(reason) = self.check(&check).await
        {
            log::info!(shard = check.shard, why, reason, "catalog change postponed");
            return true;
        }
        match store::apply(replica, records, &change).await {
            Ok(_) => {
                log::info!(why, "catalog changed");
                self.changed.notify_one();
                true
            }
            Err(error) => {
                log::info!(why, %error, "the catalog was not changed");
                self.failure = Some(format!("the catalog cannot be changed: {error}"));
                false
            }
        }
    }

    /// Gets a split key from the shard's leader and returns the step that starts the split. Backs off if that fails.
    async fn split(&mut self, records: &Records, split: &AutoSplit) -> Option<Step> {
        let step = WireStep::FindSplitKey(FindSplitKeyStep { by_load: split.by_load });
        let request = self.request(split.shard, split.epoch, step);
        let found = self.peers.replica_step(NodeId(split.leader_node), request, self.step_timeout()).await;
        let begun = found.and_then(|found| splits::at(records, split.shard, &found.split_key)).and_then(|at| {
            let request = SplitShardRequest { shard_id: split.shard, at, epoch: split.epoch };
            splits::split(records, &request, &split.why, now_ms())
        });
        match begun {
            Ok((change, action)) => {
                let why = format!("action {} splits shard {}: {}", action.action_id, split.shard, split.why);
                Some(Step::Catalog { change, why, check: None })
            }
            Err(error) => {
                log::info!(shard = split.shard, %error, "cannot split the shard now");
                self.unsplittable.insert(split.shard, Instant::now());
                None
            }
        }
    }

    fn step_timeout(&self) -> Duration {
        STEP_TIMEOUT + self.host.context().transport().slowest_write() * STEP_WRITES
    }

    /// Verifies at the group's leader that the precondition of a catalog change is committed.
    async fn check(&self, check: &GroupCheck) -> Result<(), String> {
        let ask = |step: WireStep| {
            let request = self.request(check.shard, check.epoch, step);
            let response = self.peers.replica_step(NodeId(check.leader_node), request, self.step_timeout());
            response.map_err(|error| error.to_string())
        };
        match &check.condition {
            GroupCondition::Frozen => ask(WireStep::Freeze(FreezeStep {})).await.map(drop),
            GroupCondition::Members { voters, learners } => {
                let is_met = has_members(&ask(WireStep::Report(ReportStep {})).await?, voters, learners);
                if is_met { Ok(()) } else { Err("the group has committed other members".to_owned()) }
            }
            GroupCondition::Unsplit { key, range_epoch } => {
                let give_up = GroupStepKind::GiveUpSplit { key: key.clone(), range_epoch: *range_epoch };
                if ask(wire(&give_up)).await?.is_split { Err("the group was split".to_owned()) } else { Ok(()) }
            }
        }
    }

    /// Executes a step on a Raft group. Returns the shard's id if a leader transfer failed.
    async fn group(&self, step: Step) -> Option<u64> {
        let Step::Group(step) = step else { return None };
        let GroupStep { shard, epoch, leader_node, .. } = step;
        log::info!(%step, "step");
        let request = self.request(shard, epoch, wire(&step.kind));
        if let Err(error) = self.peers.replica_step(NodeId(leader_node), request, self.step_timeout()).await {
            log::info!(%step, %error, "step failed; the next round retries");
            return matches!(step.kind, GroupStepKind::TransferLeader { .. }).then_some(shard);
        }
        None
    }

    fn request(&self, shard_id: u64, planned_epoch: u64, step: WireStep) -> ReplicaStepRequest {
        ReplicaStepRequest { cluster_id: self.cluster_id.clone(), shard_id, planned_epoch, step: Some(step) }
    }
}

fn wire(kind: &GroupStepKind) -> WireStep {
    match kind {
        GroupStepKind::AddLearner { replica, node } => {
            WireStep::AddLearner(AddLearnerStep { replica_id: *replica, node_id: *node })
        }
        GroupStepKind::ChangeVoters { voters } => {
            WireStep::ChangeVoters(ChangeVotersStep { voter_replica_ids: voters.iter().copied().collect() })
        }
        GroupStepKind::RemoveLearner { replica } => WireStep::RemoveLearner(RemoveLearnerStep { replica_id: *replica }),
        GroupStepKind::TransferLeader { replica } => {
            WireStep::TransferLeader(TransferLeaderStep { replica_id: *replica })
        }
        GroupStepKind::Split { key, child, range_epoch } => WireStep::Split(SplitStep {
            key: key.clone(),
            new_shard_id: *child,
            range_epoch: *range_epoch,
            give_up: false,
        }),
        GroupStepKind::GiveUpSplit { key, range_epoch } => {
            WireStep::Split(SplitStep { key: key.clone(), new_shard_id: 0, range_epoch: *range_epoch, give_up: true })
        }
    }
}
