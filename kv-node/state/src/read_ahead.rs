//! Gives the data engine's read-ahead its turns and its memory among the node's other disk reads, as point reads of the
//! shard's tenant.
//!
//! Not here: choosing and reading the keys (kv-raft, `data_engine::read_ahead`).

use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use kv_node_catalog::CatalogView;
use kv_proto::ids::ShardId;
use kv_raft::data_engine::ReadScheduler;

use crate::disk_reads::{DiskReads, ReadPlan};
use crate::router::tenant_of;
use crate::work::ReadKind;

/// Schedules read-ahead by tenant.
pub(crate) struct TenantScheduler {
    /// Weak, because queued gets refer to the engine that owns this scheduler.
    reads: Weak<DiskReads>,
    catalog: Arc<ArcSwap<CatalogView>>,
}

impl TenantScheduler {
    pub(crate) fn new(reads: &Arc<DiskReads>, catalog: &Arc<ArcSwap<CatalogView>>) -> Self {
        Self { reads: Arc::downgrade(reads), catalog: Arc::clone(catalog) }
    }
}

impl ReadScheduler for TenantScheduler {
    fn run(&self, shard: ShardId, bytes_max: usize, read: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, Option<()>> {
        let catalog = self.catalog.load();
        // The system shard has no keyspace, and the child of a split may not be listed yet.
        let keyspace = catalog.shard(shard).and_then(|shard| catalog.keyspace_by_id(shard.keyspace()));
        let plan = ReadPlan { tenant: keyspace.map_or(0, tenant_of), kind: ReadKind::Point, bytes_max };
        let reads = self.reads.upgrade();
        Box::pin(async move { reads?.alone(plan, read).await })
    }
}
