//! The replicas this node holds: opened at start, created and destroyed as the catalog says.
//!
//! Invariants:
//! - a replica is destroyed only if a catalog that is newer than the one that wanted it no longer names it: views never
//!   go back, not even over a restart, and an id that was dropped is never given again;
//! - a shard's group is begun only by its preferred replica, only while the catalog says that it has never elected;
//! - one reconciliation at a time.
//!
//! Not here: what the catalog should want (controller).

pub mod clocks;
pub mod distance;
pub mod leading;
pub mod reconcile;
pub mod report;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_raft::data_engine::ReplicaRecord;
use kv_raft::failpoint;
use kv_raft::replica::{RaftContext, Replica, ReplicaSpec, StartError};
use kv_raft::types::Birth;
use parking_lot::{Mutex, RwLock};
use tokio_util::sync::CancellationToken;

use crate::catalog::current::CurrentCatalog;
use crate::catalog::{CatalogView, LeaderRecord, Leaders, Newborn};
use clocks::Verdict;
use leading::Refusals;
use reconcile::{HostStep, initial_voters, plan};

/// Replicas created, destroyed or stopped at once: more than this only queue at the disk.
const AT_ONCE: usize = 16;

/// Replicas reopened at once: each holds up to 64 entries of its log in memory while it applies them again.
const REOPENED_AT_ONCE: usize = 4;

/// What failed is tried again after this long.
const RETRY: Duration = Duration::from_secs(1);

/// Longest wait for one leadership to be handed over when the node stops.
const HAND_OVER: Duration = Duration::from_secs(2);

/// The replicas of this node.
pub struct Host {
    node: NodeId,
    context: RaftContext,
    leaders: Arc<Leaders>,
    replicas: RwLock<BTreeMap<ShardId, Arc<Replica>>>,
    /// Replicas that are being destroyed; what fails is tried again.
    half_destroyed: Mutex<BTreeMap<ShardId, Arc<Replica>>>,
    /// Held while replicas are told, so that the last word said is the last one they hear.
    refusals: Mutex<Refusals>,
    has_shard_ahead: AtomicBool,
    stopping: AtomicBool,
    reconciling: tokio::sync::Mutex<()>,
}

impl Host {
    /// Holds nothing yet.
    #[must_use]
    pub fn new(node: NodeId, context: RaftContext, leaders: Arc<Leaders>) -> Self {
        let (replicas, refusals) = (RwLock::default(), Mutex::default());
        let (stopping, reconciling) = (AtomicBool::new(false), tokio::sync::Mutex::default());
        let half_destroyed = Mutex::default();
        let has_shard_ahead = AtomicBool::new(false);
        Self { node, context, leaders, replicas, half_destroyed, refusals, has_shard_ahead, stopping, reconciling }
    }

    /// The running replica of a shard.
    #[must_use]
    pub fn replica(&self, shard: ShardId) -> Option<Arc<Replica>> {
        self.replicas.read().get(&shard).cloned()
    }

    /// All running replicas, by shard.
    #[must_use]
    pub fn replicas(&self) -> Vec<Arc<Replica>> {
        self.replicas.read().values().cloned().collect()
    }

    /// What the replicas share.
    #[must_use]
    pub fn context(&self) -> &RaftContext {
        &self.context
    }

    /// Why this node refuses to lead, if it does.
    #[must_use]
    pub fn may_not_lead(&self) -> Option<String> {
        self.refusals.lock().reason()
    }

    /// Starts every replica whose data lies here, many at a time; erases logs whose data is gone already, which a
    /// destruction that was cut short leaves behind.
    pub async fn reopen(&self, view: &CatalogView) -> Result<(), StartError> {
        self.context.delete_left_over_logs().await?;
        // Some are born of others that are reopened.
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

    /// Replicas whose data lies here and that neither run nor are being destroyed.
    fn stored(&self) -> impl Iterator<Item = ReplicaRecord> {
        let held = self.held();
        self.context.data().replicas().into_iter().filter(move |record| !held.contains_key(&record.shard))
    }

    /// Starts replicas as they are born of others here, and lets everybody on this node know of their shards.
    pub async fn follow_births(&self, current: &CurrentCatalog, cancel: &CancellationToken) {
        let mut ranges = self.context.data().watch_ranges();
        loop {
            ranges.mark_unchanged();
            let born = self.stored().filter(|record| record.birth.is_some());
            for record in born.collect::<Vec<_>>() {
                let (shard, birth, view) = (record.shard, record.birth, current.load());
                // Who asks for the shard before it has a leader is sent to the one that will lead, and waits there.
                let named = birth.and_then(|birth| {
                    let replicas = &view.shard(birth.parent)?.descriptor.replicas;
                    replicas.iter().find(|replica| replica.replica_id == birth.leader.0)
                });
                if let Some(leader) = named {
                    self.leaders.learn(shard, LeaderRecord { term: 0, node: NodeId(leader.node_id) });
                }
                if let Err(error) = self.start(spec(&view, record)).await {
                    tracing::error!(%shard, %error, "a shard that was cut off another one does not start here");
                }
            }
            self.tell_births(current);
            if !matches!(cancel.run_until_cancelled(ranges.changed()).await, Some(Ok(()))) {
                return;
            }
        }
    }

    /// Shows the shards that were born here, as far as the catalog does not.
    pub fn tell_births(&self, current: &CurrentCatalog) {
        let newborn = self.context.data().replicas().into_iter().filter_map(|record| {
            let Birth { parent, range_epoch, .. } = record.birth?;
            Some(Newborn { shard: record.shard, parent, start: record.range.start().clone(), range_epoch })
        });
        current.born(newborn.collect());
    }

    /// Starts a replica, created or reopened.
    pub async fn start(&self, spec: ReplicaSpec) -> Result<Arc<Replica>, StartError> {
        let replica = Replica::start(&self.context, spec).await?;
        self.replicas.write().insert(replica.shard(), Arc::clone(&replica));
        self.review(&self.refusals.lock(), &replica);
        Ok(replica)
    }

    /// Makes the replicas what the view says; what fails is left for the next time. Tells whether all succeeded.
    pub async fn reconcile(&self, view: &CatalogView) -> bool {
        let _alone = self.reconciling.lock().await;
        // A replica that replaces one of another era is created in the round after that one is destroyed.
        loop {
            let steps = plan(view, self.node, &self.held(), &self.context.data().replicas());
            if steps.is_empty() {
                return true;
            }
            // All of them to their end, also if one fails: half a destruction would be left otherwise.
            let done = stream::iter(steps).map(|step| self.take(step)).buffer_unordered(AT_ONCE);
            if done.collect::<Vec<bool>>().await.contains(&false) {
                return false;
            }
        }
    }

    /// Every replica that is here, also in part.
    fn held(&self) -> BTreeMap<ShardId, ReplicaId> {
        let mut held = BTreeMap::new();
        held.extend(self.half_destroyed.lock().iter().map(|(shard, replica)| (*shard, replica.replica())));
        held.extend(self.replicas.read().iter().map(|(shard, replica)| (*shard, replica.replica())));
        held
    }

    async fn take(&self, step: HostStep) -> bool {
        failpoint!("host.step");
        let (shard, result) = match step {
            HostStep::Create(spec) => (spec.shard, self.start(spec).await.map(drop)),
            HostStep::Destroy { shard, replica } => {
                tracing::info!(%shard, %replica, "the catalog no longer wants this replica: destroying it");
                let held = self.replicas.read().get(&shard).cloned();
                let held = held.or_else(|| self.half_destroyed.lock().get(&shard).cloned());
                // Until it is gone, lest it is started again.
                self.half_destroyed.lock().extend(held.clone().map(|held| (shard, held)));
                self.replicas.write().remove(&shard);
                (shard, self.destroy(held).await)
            }
        };
        if let Err(error) = &result {
            let source = std::error::Error::source(error).map(ToString::to_string);
            tracing::warn!(%shard, %error, source, "a replica was not brought to what the catalog says");
        }
        result.is_ok()
    }

    /// Destroys a replica; one that resists stays for the next time.
    async fn destroy(&self, replica: Option<Arc<Replica>>) -> Result<(), StartError> {
        let Some(replica) = replica else { return Ok(()) };
        let shard = replica.shard();
        replica.destroy().await?;
        self.half_destroyed.lock().remove(&shard);
        Ok(())
    }

    /// Reconciles with every new view until cancelled.
    pub async fn follow(&self, current: &CurrentCatalog, cancel: &CancellationToken) {
        let mut version = current.watch();
        let mut ranges = self.context.data().watch_ranges();
        loop {
            version.mark_unchanged();
            ranges.mark_unchanged();
            let view = current.load();
            let (level, next) = view.feature_levels();
            if self.context.follow_level(level, next).await.is_err() {
                // Whoever runs the node is told.
                return;
            }
            self.context.transport().set_members(view.members().map(|node| NodeId(node.node_id)));
            self.leaders.retain(|shard| !view.is_gone(shard));
            let done = self.reconcile(&view).await;
            for replica in self.replicas() {
                let keyspace = view.shard(replica.shard()).and_then(|shard| view.keyspace_by_id(shard.keyspace()));
                if let Some(keyspace) = keyspace {
                    replica.set_retention(Duration::from_secs(keyspace.retention_seconds), keyspace.epoch);
                }
            }
            tokio::select! {
                () = cancel.cancelled() => return,
                () = tokio::time::sleep(RETRY), if !done => {}
                changed = version.changed() => if changed.is_err() { return },
                // There may be place now for a replica that overlapped another one.
                changed = ranges.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Notes in the leaders table what the replicas here know.
    pub fn note_leaders(&self) {
        for replica in self.replicas.read().values() {
            if let Some(leader) = replica.leader() {
                self.leaders.learn(replica.shard(), LeaderRecord { term: leader.term, node: leader.node });
            }
        }
    }

    /// Refuses to lead because of the clock, or not any more.
    pub fn set_clock(&self, verdict: Verdict) {
        self.refuse(|refusals| refusals.clock = verdict);
    }

    /// Whether the timestamps of a data shard on this node were far ahead of the node's time at the last clock comparison.
    #[must_use]
    pub fn has_shard_ahead(&self) -> bool {
        self.has_shard_ahead.load(Ordering::Relaxed)
    }

    /// Sets what [`Host::has_shard_ahead`] returns.
    pub fn set_has_shard_ahead(&self, is_ahead: bool) {
        self.has_shard_ahead.store(is_ahead, Ordering::Relaxed);
    }

    /// Refuses to lead because of the disk, or not any more. Said again and again, since it depends on the disks of others.
    pub fn set_disk(&self, refusal: Option<String>) {
        self.refuse(|refusals| refusals.disk = refusal);
    }

    fn refuse(&self, set: impl FnOnce(&mut Refusals)) {
        let mut refusals = self.refusals.lock();
        let (before, was_trusted) = (refusals.reason(), refusals.clock == Verdict::Trusted);
        set(&mut refusals);
        match (before, refusals.reason()) {
            (None, Some(why)) => tracing::warn!(why, "this node refuses to lead"),
            (Some(_), None) => tracing::info!("this node may lead again"),
            (None, None) if was_trusted => return,
            (None, None) | (Some(_), Some(_)) => {}
        }
        for replica in self.replicas() {
            self.review(&refusals, &replica);
        }
    }

    /// Tells a replica whether it may lead now.
    fn review(&self, refusals: &Refusals, replica: &Replica) {
        let voters = || replica.standing().voters.into_iter().map(|(_, node)| node);
        // A replica that has just started may not tell of any voter yet.
        let is_alone = || voters().eq([self.node]);
        let has_heir = || voters().any(|node| node != self.node && self.context.transport().has_room(node));
        replica.set_may_lead(!self.stopping.load(Ordering::Acquire) && refusals.allow(is_alone, has_heir));
    }

    /// Hands every leadership to another replica, as far as there is one that can take it, and waits for so long at most; is
    /// elected no more from here on.
    pub async fn hand_over(&self, within: Duration) {
        self.stopping.store(true, Ordering::Release);
        let led = self.replicas().into_iter().filter(|replica| replica.is_leader()).collect();
        let left = left_after(within, led, |replica: Arc<Replica>| async move {
            let Some(successor) = replica.best_successor() else { return };
            let result = tokio::time::timeout(HAND_OVER, replica.transfer_leader(successor)).await;
            let error = match result {
                Ok(Ok(())) => return,
                Ok(Err(error)) => error.to_string(),
                Err(_) => "it took too long".to_owned(),
            };
            tracing::info!(shard = %replica.shard(), error, "leadership was not handed over");
        })
        .await;
        if left > 0 {
            tracing::info!(shards = left, ?within, "the time to hand leadership over is up");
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
            .for_each_concurrent(AT_ONCE, |replica| async move { replica.stop().await })
            .await;
    }
}

/// To open a replica whose data lies here.
fn spec(view: &CatalogView, record: ReplicaRecord) -> ReplicaSpec {
    let initialize = view.shard(record.shard).and_then(|info| initial_voters(info, record.replica));
    let ReplicaRecord { shard, replica, range, range_epoch, retention, .. } = record;
    ReplicaSpec { shard, replica, range, range_epoch, retention, initialize }
}

/// Acts on each, [`AT_ONCE`] at a time, until the time is up; how many are not done by then.
async fn left_after<T, F: Future<Output = ()>>(within: Duration, items: Vec<T>, act: impl Fn(T) -> F) -> usize {
    let all = items.len();
    let done = stream::iter(items.into_iter().map(act)).buffer_unordered(AT_ONCE);
    all - done.take_until(tokio::time::sleep(within)).count().await
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn what_takes_for_ever_is_given_up_and_holds_no_more_places_than_there_are() {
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
        assert_eq!(begun.into_inner(), 50 + AT_ONCE);
    }
}
