//! Runs this node's shard replicas: reopens them at startup, and creates and destroys them to match the catalog, as a
//! kubelet does with pods.
//!
//! Invariants:
//! - a replica is destroyed only if a catalog newer than the one that assigned it no longer lists it. Views never go
//!   back, even after a restart, and replica ids are never reused;
//! - a replica initializes its Raft group only while the catalog records no election, and so no change of its members;
//! - reconciliations do not overlap.
//!
//! Not here: deciding where replicas belong (`controller`).

pub mod clocks;
pub mod distance;
pub mod leading;
pub mod reconcile;
pub mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use kv_node_base::log;
use kv_node_base::stalls;
use kv_node_catalog::current::CurrentCatalog;
use kv_node_catalog::{CatalogView, LeaderRecord, Leaders, SplitChild};
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_raft::data_engine::ReplicaRecord;
use kv_raft::failpoint;
use kv_raft::replica::{Listing, RaftContext, Replica, ReplicaSpec, StartError};
use kv_raft::types::SplitOrigin;
use parking_lot::{Mutex, RwLock};
use tokio_util::sync::CancellationToken;

use clocks::ClockVerdict;
use leading::LeadershipBlockers;
use reconcile::{HostStep, initial_group, plan};

/// Replicas created, destroyed or stopped at once: more than this only queue at the disk.
const CONCURRENCY_MAX: usize = 16;

/// Replicas reopened at once: each holds up to 64 entries of its log in memory while it applies them again.
const REOPENED_AT_ONCE: usize = 4;

/// Delay before a failed reconciliation is retried.
const RECONCILE_BACKOFF: Duration = Duration::from_secs(1);

/// Timeout of one leader transfer at shutdown, besides its durable writes.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);

/// The replicas of this node.
pub struct Host {
    node: NodeId,
    context: RaftContext,
    leaders: Arc<Leaders>,
    replicas: RwLock<BTreeMap<ShardId, Arc<Replica>>>,
    /// Replicas that are being destroyed. A failed destruction is retried.
    half_destroyed: Mutex<BTreeMap<ShardId, Arc<Replica>>>,
    /// Why this node must not lead. Locked while replicas are updated, so that they see updates in order.
    refusals: Mutex<LeadershipBlockers>,
    has_shard_ahead: AtomicBool,
    stopping: AtomicBool,
    reconciling: tokio::sync::Mutex<()>,
}

impl Host {
    /// Creates a host without replicas.
    #[must_use]
    pub fn new(node: NodeId, context: RaftContext, leaders: Arc<Leaders>) -> Self {
        let replicas = RwLock::default();
        let refusals = Mutex::default();
        let stopping = AtomicBool::new(false);
        let reconciling = tokio::sync::Mutex::default();
        let half_destroyed = Mutex::default();
        let has_shard_ahead = AtomicBool::new(false);
        Self { node, context, leaders, replicas, half_destroyed, refusals, has_shard_ahead, stopping, reconciling }
    }

    /// The running replica of a shard.
    #[must_use]
    #[inline]
    pub fn replica(&self, shard: ShardId) -> Option<Arc<Replica>> {
        self.replicas.read().get(&shard).cloned()
    }

    /// All running replicas, by shard.
    #[must_use]
    pub fn replicas(&self) -> Vec<Arc<Replica>> {
        self.replicas.read().values().cloned().collect()
    }

    /// Returns the storage engines and transport that the replicas share.
    #[must_use]
    #[inline]
    pub fn context(&self) -> &RaftContext {
        &self.context
    }

    /// Why this node refuses to lead, if it does.
    #[must_use]
    pub fn may_not_lead(&self) -> Option<String> {
        self.refusals.lock().reason()
    }

    /// Starts all stored replicas concurrently. Deletes logs without data, which an interrupted destruction leaves
    /// behind.
    pub async fn reopen(&self, view: &CatalogView) -> Result<(), StartError> {
        self.context.delete_left_over_logs().await?;
        // Reopening a replica may replay a split, which creates another replica.
        loop {
            let specs: Vec<_> = self.stored().map(|record| spec(view, record)).collect();
            if specs.is_empty() {
                return Ok(());
            }
            let mut started = stream::iter(specs).map(|spec| self.start(spec)).buffer_unordered(REOPENED_AT_ONCE);
            while let Some(result) = started.next().await {
                result?;
            }
        }
    }

    /// Returns the stored replicas that are neither running nor being destroyed.
    fn stored(&self) -> impl Iterator<Item = ReplicaRecord> {
        let held = self.held();
        self.context.data().replicas().into_iter().filter(move |record| !held.contains_key(&record.shard))
    }

    /// Starts the replicas that local splits create and adds their shards to the node's view, until cancelled.
    pub async fn follow_splits(&self, current: &CurrentCatalog, cancel: &CancellationToken) {
        let mut ranges = self.context.data().watch_ranges();
        loop {
            ranges.mark_unchanged();
            let children = self.stored().filter(|record| record.split_origin.is_some());
            for record in children.collect::<Vec<_>>() {
                let shard = record.shard;
                let split_origin = record.split_origin;
                let view = current.load();
                // Requests that arrive before the first election are routed to the designated leader and wait there.
                let named = split_origin.and_then(|split_origin| {
                    let replicas = &view.shard(split_origin.parent)?.descriptor.replicas;
                    replicas.iter().find(|replica| replica.replica_id == split_origin.leader.0)
                });
                if let Some(leader) = named {
                    self.leaders.learn(shard, LeaderRecord { term: 0, node: NodeId(leader.node_id) });
                }
                // A reconciliation may have started the replica meanwhile.
                if let Err(error) = self.start(spec(&view, record)).await
                    && !matches!(error, StartError::Running(_))
                {
                    log::error!(%shard, %error, "cannot start the replica of a shard that was split off");
                }
            }
            self.publish_split_children(current);
            if !matches!(cancel.run_until_cancelled(ranges.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    /// Adds shards from local splits to the node's view, unless the catalog lists them.
    pub fn publish_split_children(&self, current: &CurrentCatalog) {
        let children = self.context.data().replicas().into_iter().filter_map(|record| {
            let SplitOrigin { parent, range_epoch, .. } = record.split_origin?;
            Some(SplitChild { shard: record.shard, parent, start: record.range.start().clone(), range_epoch })
        });
        current.add_split_children(children.collect());
    }

    /// Starts a replica, created or reopened.
    pub async fn start(&self, spec: ReplicaSpec) -> Result<Arc<Replica>, StartError> {
        let replica = Replica::start(&self.context, spec).await?;
        self.replicas.write().insert(replica.shard(), Arc::clone(&replica));
        self.review(&self.refusals.lock(), &replica);
        Ok(replica)
    }

    /// Creates and destroys replicas to match the view. Returns false if a step failed and must be retried.
    pub async fn reconcile(&self, view: &CatalogView) -> bool {
        let _alone = self.reconciling.lock().await;
        // A replica that replaces an older one of the same shard is created in the pass after that one is destroyed.
        loop {
            // Read the logs first: a split that is applied meanwhile then shows in the stored replicas.
            let Ok(logged) = self.logged_children(view).await else { return false };
            let steps = plan(view, self.node, &self.held(), &self.context.data().replicas(), &logged);
            if steps.is_empty() {
                return true;
            }
            // Finish all steps even if one fails, so that no destruction is interrupted.
            let done = stream::iter(steps).map(|step| self.take(step)).buffer_unordered(CONCURRENCY_MAX);
            if done.collect::<Vec<bool>>().await.contains(&false) {
                return false;
            }
        }
    }

    /// Returns the shards that split entries will create once the replicas that are behind the catalog apply them.
    async fn logged_children(&self, view: &CatalogView) -> std::io::Result<BTreeSet<ShardId>> {
        let mut children = BTreeSet::new();
        let held = self.held();
        if view.shards().all(|info| info.replica_on(self.node).is_none() || held.contains_key(&info.id())) {
            return Ok(children);
        }
        for replica in self.replicas() {
            let listed = view.shard(replica.shard()).map_or(0, |info| info.descriptor.range_epoch);
            if replica.range().is_ok_and(|(_, range_epoch)| range_epoch < listed) {
                children.extend(replica.unapplied_splits().await?.iter().map(|split| split.child));
            }
        }
        Ok(children)
    }

    /// Returns all running and partly destroyed replicas.
    fn held(&self) -> BTreeMap<ShardId, ReplicaId> {
        let mut held = BTreeMap::new();
        held.extend(self.half_destroyed.lock().iter().map(|(shard, replica)| (*shard, replica.replica())));
        held.extend(self.replicas.read().iter().map(|(shard, replica)| (*shard, replica.replica())));
        held
    }

    async fn take(&self, step: HostStep) -> bool {
        failpoint!("host.step", await);
        let (shard, result) = match step {
            HostStep::Create(spec) => (spec.shard, self.start(spec).await.map(drop)),
            HostStep::Destroy { shard, replica } => {
                log::info!(%shard, %replica, "the catalog no longer assigns this replica to the node: destroying it");
                let held = self.replicas.read().get(&shard).cloned();
                let held = held.or_else(|| self.half_destroyed.lock().get(&shard).cloned());
                // Track the replica until it is destroyed, so that it is not started again.
                self.half_destroyed.lock().extend(held.clone().map(|held| (shard, held)));
                self.replicas.write().remove(&shard);
                (shard, self.destroy(held).await)
            }
        };
        // A local split may have started the replica meanwhile.
        if let Err(error) = &result
            && !matches!(error, StartError::Running(_))
        {
            let source = std::error::Error::source(error).map(ToString::to_string);
            log::warn!(%shard, %error, source, "cannot create or destroy a replica as the catalog requires");
        }
        result.is_ok()
    }

    /// Destroys a replica. On failure it stays tracked for the next reconciliation.
    async fn destroy(&self, replica: Option<Arc<Replica>>) -> Result<(), StartError> {
        let Some(replica) = replica else { return Ok(()) };
        let shard = replica.shard();
        replica.destroy().await?;
        self.half_destroyed.lock().remove(&shard);
        Ok(())
    }

    /// Reconciles with every new view that is saved, until cancelled.
    pub async fn follow(&self, current: &CurrentCatalog, cancel: &CancellationToken) {
        let mut version = current.watch();
        let mut ranges = self.context.data().watch_ranges();
        loop {
            version.mark_unchanged();
            ranges.mark_unchanged();
            let view = current.load();
            // After a crash, an older catalog would destroy the replicas of this one, or create those that it has removed.
            if view.version() > current.saved_version() {
                if !matches!(cancel.run_until_cancelled(version.changed()).await, Some(Ok(()))) {
                    return;
                }
                continue;
            }
            let (level, next) = view.feature_levels();
            if self.context.follow_level(level, next).await.is_err() {
                // The storage failure is reported to the node's main task separately.
                return;
            }
            self.context.transport().set_members(view.members().map(|node| NodeId(node.node_id)));
            self.leaders.retain(|shard| !view.is_gone(shard));
            let done = self.reconcile(&view).await;
            let failure = "it cannot create or destroy a replica; the node's log has the details";
            stalls::record("replica reconciliation", (!done).then_some(failure));
            for replica in self.replicas() {
                let keyspace = view.shard(replica.shard()).and_then(|shard| view.keyspace_by_id(shard.keyspace()));
                if let Some(keyspace) = keyspace {
                    replica.set_retention(Duration::from_secs(keyspace.retention_seconds), keyspace.epoch);
                    replica.set_fast_failover(keyspace.fast_failover);
                    if let Some(etcd) = &keyspace.etcd {
                        let is_closed = etcd.is_restoring || view.links().refusal(keyspace.keyspace_id, 0).is_some();
                        replica.set_etcd_state(etcd.generation, is_closed, etcd.paused_until_ms);
                        // etcd clients watch at any node, and hand their locks over through watches.
                        replica.favour_latency();
                    }
                }
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(RECONCILE_BACKOFF), if !done => {}
                changed = version.changed() => if changed.is_err() { return },
                // A replica whose range overlapped another's may be possible to create now.
                changed = ranges.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Updates the leader cache from the local replicas.
    pub fn note_leaders(&self) {
        let asked = self.leaders.version(self.node);
        let Listing { replicas, version } = self.context.replicas_since(asked);
        let led: Vec<_> = replicas.iter().filter_map(|replica| report::led_shard(replica)).collect();
        self.leaders.learn_report(self.node, asked, version, &led);
    }

    /// Sets whether the node's clock allows it to lead.
    pub fn set_clock(&self, verdict: ClockVerdict) {
        self.refuse(|refusals| refusals.clock = verdict);
    }

    /// Whether the timestamps of a data shard on this node were far ahead of the node's time at the last clock
    /// comparison.
    #[must_use]
    pub fn has_shard_ahead(&self) -> bool {
        self.has_shard_ahead.load(Ordering::Relaxed)
    }

    /// Sets what [`Host::has_shard_ahead`] returns.
    pub fn set_has_shard_ahead(&self, is_ahead: bool) {
        self.has_shard_ahead.store(is_ahead, Ordering::Relaxed);
    }

    /// Sets whether the node's disk allows it to lead. Called periodically, since the effect depends on other nodes'
    /// disks.
    pub fn set_disk(&self, refusal: Option<String>) {
        self.refuse(|refusals| refusals.disk = refusal);
    }

    /// Sets why the node is unfit or on probation, for [`Host::may_not_lead`].
    pub fn set_fitness(&self, refusal: Option<String>) {
        self.refuse(|refusals| refusals.fitness = refusal);
    }

    fn refuse(&self, set: impl FnOnce(&mut LeadershipBlockers)) {
        let mut refusals = self.refusals.lock();
        let before = refusals.reason();
        let was_trusted = refusals.clock == ClockVerdict::Trusted;
        set(&mut refusals);
        match (before, refusals.reason()) {
            (None, Some(why)) => log::warn!(why, "this node refuses to lead"),
            (Some(_), None) => log::info!("this node may lead again"),
            (None, None) if was_trusted => return,
            (None, None) | (Some(_), Some(_)) => {}
        }
        for replica in self.replicas() {
            self.review(&refusals, &replica);
        }
    }

    /// Updates whether a replica may lead.
    fn review(&self, refusals: &LeadershipBlockers, replica: &Replica) {
        let voters = || replica.standing().voters.into_iter().map(|(_, node)| node);
        // A new replica has no voters until it receives its first entries.
        let is_alone = || voters().eq([self.node]);
        let has_successor = || voters().any(|node| node != self.node && self.context.transport().has_room(node));
        replica.set_may_lead(!self.stopping.load(Ordering::Acquire) && refusals.allow(is_alone, has_successor));
    }

    /// Transfers away the leadership of every shard that has a successor, waiting at most `within`. The node then
    /// stands in no more elections.
    pub async fn hand_over(&self, within: Duration) {
        self.stopping.store(true, Ordering::Release);
        let led = self.replicas().into_iter().filter(|replica| replica.is_leader()).collect();
        let left = left_after(within, led, |replica: Arc<Replica>| async move {
            let Some(successor) = replica.best_successor() else { return };
            let timeout = LEADER_TRANSFER_TIMEOUT + self.context.transport().slowest_write() * 2;
            let result = tokio::time::timeout(timeout, replica.transfer_leader(successor)).await;
            let error = match result {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error.to_string(),
                Err(_) => "timed out".to_owned(),
            };
            log::info!(shard = %replica.shard(), error, "leader transfer failed");
        })
        .await;
        if left > 0 {
            log::info!(shards = left, ?within, "leader transfers did not finish before the shutdown deadline");
        }
        for replica in self.replicas() {
            replica.set_may_lead(false);
        }
    }

    /// Stops all replicas.
    pub async fn stop(&self) {
        let _alone = self.reconciling.lock().await;
        let replicas = std::mem::take(&mut *self.replicas.write());
        stream::iter(replicas.into_values())
            .for_each_concurrent(CONCURRENCY_MAX, |replica| async move { replica.stop().await })
            .await;
    }
}

/// Returns the parameters for reopening a stored replica.
fn spec(view: &CatalogView, record: ReplicaRecord) -> ReplicaSpec {
    let initialize = view.shard(record.shard).and_then(|info| initial_group(info));
    let ReplicaRecord { shard, replica, range, range_epoch, retention, counts_revisions, .. } = record;
    ReplicaSpec { shard, replica, range, range_epoch, retention, counts_revisions, initialize }
}

/// Runs `act` on each item, [`CONCURRENCY_MAX`] at a time, for at most `within`. Returns the number of unfinished
/// items.
async fn left_after<T, F: Future<Output = ()>>(within: Duration, items: Vec<T>, act: impl Fn(T) -> F) -> usize {
    let all = items.len();
    let done = stream::iter(items.into_iter().map(act)).buffer_unordered(CONCURRENCY_MAX);
    all - done.take_until(tokio::time::sleep(within)).count().await
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn hanging_operations_are_abandoned_and_stay_within_the_concurrency_limit() {
        let begun = AtomicUsize::new(0);
        let act = |ends: bool| {
            begun.fetch_add(1, Ordering::Relaxed);
            async move {
                if !ends {
                    std::future::pending::<()>().await;
                }
            }
        };
        assert_eq!(left_after(Duration::MAX, vec![true; 100], act).await, 0, "nobody waits for the time to be up");
        assert_eq!(begun.swap(0, Ordering::Relaxed), 100);
        assert_eq!(left_after(Duration::from_millis(10), [[true; 50], [false; 50]].concat(), act).await, 50);
        assert_eq!(begun.into_inner(), 50 + CONCURRENCY_MAX);
    }
}
