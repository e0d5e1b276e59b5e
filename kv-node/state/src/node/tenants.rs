//! A background job that fetches and destroys tenants' encryption keys to match the catalog, and measures their storage
//! use for quotas.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use kv_keys::backup_key;
use kv_node_base::log;
use kv_node_base::stalls;
use kv_node_catalog::{CatalogView, ShardInfo, store};
use kv_proto::bookmark::UNDO_PREFIX;
use kv_proto::ids::{NodeId, SYSTEM_SHARD, ShardId};
use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::admin::v1::{Catalog, LinkRole};
use kv_proto::pb::v1::RequestHeader;
use kv_raft::replica::Replica;
use kv_raft::ticks;
use tokio_util::sync::CancellationToken;

use super::etcd_quotas;
use super::shared::NodeShared;

/// Interval between passes. A new catalog version triggers one sooner.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long the keys of an unknown tenant are kept if no node confirms its removal: they may arrive before the catalog
/// that lists the tenant.
const UNKNOWN_TENANT_GRACE: Duration = Duration::from_secs(600);

/// Passes between two size estimates, which come from the storage engine's tables.
const SIZES_EVERY: u32 = 10;

/// The shards that this node led at its last measurement.
#[derive(Default)]
struct MeasuredShards(BTreeSet<ShardId>);

impl MeasuredShards {
    /// Returns whether this pass must measure. Only leaders count, so a shard escapes its quota until its new leader has
    /// measured it.
    fn take_due(&mut self, round: u32, led_shards: BTreeSet<ShardId>) -> bool {
        let has_changed = self.0 != led_shards;
        self.0 = led_shards;
        has_changed || round.is_multiple_of(SIZES_EVERY)
    }
}

/// Runs the job until cancelled.
pub async fn follow(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let mut version = shared.current.watch();
    let mut unknown = BTreeMap::new();
    let mut measured_shards = MeasuredShards::default();
    for round in 0_u32.. {
        shared.quotas.tick();
        let view = shared.view.load_full();
        let Some(mut is_done) = cancel.run_until_cancelled(drop_unknown(&shared, &view, &mut unknown)).await else {
            return;
        };
        for tenant in view.catalog().tenants.iter().filter(|tenant| tenant.is_sealed) {
            let Some(is_current) = cancel.run_until_cancelled(follow_keys(&shared, tenant)).await else { return };
            is_done &= is_current;
        }
        stalls::record("tenant keys", (!is_done).then_some("it cannot fetch, store or destroy the keys of a tenant"));
        if view.policies().tenants().next().is_some() {
            let (stores, others): (Vec<_>, Vec<_>) = leaders(&shared).partition(|replica| replica.has_store_size());
            if measured_shards.take_due(round, others.iter().map(|replica| replica.shard()).collect()) {
                measure(&shared).await;
            }
            if let Some(bytes) = etcd_quotas::measure(&shared, stores).await {
                shared.quotas.note_store_bytes(&bytes);
            }
        }
        let next = async { drop(tokio::time::timeout_at(ticks::deadline(POLL_INTERVAL), version.changed()).await) };
        if cancel.run_until_cancelled(next).await.is_none() {
            return;
        }
    }
}

fn leaders(shared: &NodeShared) -> impl Iterator<Item = Arc<Replica>> {
    shared.host.replicas().into_iter().filter(|replica| replica.is_leader())
}

/// Destroys the keys that have no record in the catalog, such as those of a tenant that was erased and deleted while this
/// node was down. Returns false while it keeps any.
async fn drop_unknown(shared: &NodeShared, view: &CatalogView, unknown: &mut BTreeMap<u64, Instant>) -> bool {
    let tenants = unknown_owners(shared.key_store.owners(), view.catalog());
    unknown.retain(|tenant, _| tenants.contains(tenant));
    let mut is_done = true;
    for tenant in tenants {
        let is_overdue = unknown.entry(tenant).or_insert_with(Instant::now).elapsed() > UNKNOWN_TENANT_GRACE;
        if !is_overdue && !is_removal_confirmed(shared, view, tenant).await {
            is_done = false;
        } else if let Err(error) = shared.key_store.drop_owner(tenant, &shared.keyring.secrets()) {
            log::error!(%error, tenant, "the keys of an unknown tenant are not destroyed yet");
            is_done = false;
        }
    }
    is_done
}

/// Returns whether any replica of the catalog shows that a tenant's record was removed. The view alone cannot tell that
/// from a tenant that it does not list yet.
async fn is_removal_confirmed(shared: &NodeShared, view: &CatalogView, tenant: u64) -> bool {
    if is_removed_locally(shared, tenant).await {
        return true;
    }
    let Some(catalog) = view.shard(SYSTEM_SHARD) else { return false };
    let nodes = catalog.descriptor.replicas.iter().map(|replica| NodeId(replica.node_id));
    let ask = |node| shared.peers.fetch_tenant_keys(node, tenant);
    let responses = join_all(nodes.filter(|node| *node != shared.node()).map(ask)).await;
    responses.iter().flatten().any(|response| response.is_tenant_removed)
}

/// Returns whether this node's replica of the catalog shows that a tenant's record was removed.
pub(crate) async fn is_removed_locally(shared: &NodeShared, tenant: u64) -> bool {
    let is_listed = shared.view.load().catalog().tenants.iter().any(|listed| listed.tenant_id == tenant);
    if is_listed || tenant == backup_key::OWNER {
        return false;
    }
    let Ok(data) = shared.host.context().data().view(SYSTEM_SHARD) else { return false };
    let loaded = kv_raft::blocking::spawn_blocking(move || store::load(&data)).await;
    matches!(loaded, Ok(Ok(records)) if records.is_tenant_removed(tenant))
}

/// Returns the owners of keys that are neither a tenant of the catalog nor the cluster's backups. Returns none while
/// the node has no catalog.
fn unknown_owners(mut owners: BTreeSet<u64>, catalog: &Catalog) -> BTreeSet<u64> {
    if catalog.version == 0 {
        return BTreeSet::new();
    }
    for owner in catalog.tenants.iter().map(|tenant| tenant.tenant_id).chain([backup_key::OWNER]) {
        owners.remove(&owner);
    }
    owners
}

/// Destroys an erased tenant's keys, or fetches another tenant's missing keys from peers. Returns false if that fails.
async fn follow_keys(shared: &NodeShared, tenant: &Tenant) -> bool {
    let secrets = shared.keyring.secrets();
    if tenant.is_erased {
        if let Err(error) = shared.key_store.drop_owner(tenant.tenant_id, &secrets) {
            log::error!(%error, tenant = tenant.name, "the keys of an erased tenant are not destroyed yet");
            return false;
        }
        return true;
    }
    if shared.key_store.has(tenant.tenant_id, &tenant.key_ids) {
        return true;
    }
    let view = shared.view.load_full();
    for node in view.members().map(|node| NodeId(node.node_id)).filter(|node| *node != shared.node()) {
        let Ok(fetched) = shared.peers.fetch_tenant_keys(node, tenant.tenant_id).await else { continue };
        match shared.key_store.keep(&fetched.keys, &secrets) {
            Ok(()) if shared.key_store.has(tenant.tenant_id, &tenant.key_ids) => return true,
            Ok(()) => {}
            Err(error) => log::error!(%error, tenant = tenant.name, "cannot store the tenant's encryption keys"),
        }
    }
    false
}

/// Measures each tenant's bytes in the files of the shards that this node leads. etcd stores have counters instead.
pub(super) async fn measure(shared: &Arc<NodeShared>) {
    let node = Arc::clone(shared);
    let view = shared.view.load_full();
    let sizes = move || {
        let mut bytes = BTreeMap::new();
        for replica in leaders(&node).filter(|replica| !replica.has_store_size()) {
            let Some(shard) = view.shard(replica.shard()) else { continue };
            let Some(policy) = view.policies().of(shard.keyspace().0) else { continue };
            if let Some(tenant) = &policy.tenant {
                let undo_log = undo_log_bytes(&node, &view, shard).unwrap_or(0);
                *bytes.entry(tenant.tenant_id).or_default() += replica.status().data_bytes.saturating_sub(undo_log);
            }
        }
        bytes
    };
    if let Ok(bytes) = kv_raft::blocking::spawn_blocking(sizes).await {
        shared.quotas.note_bytes(&bytes);
    }
}

/// Returns the size of a standby's undo log in a shard. It must not count toward a quota: it is deleted only when the
/// standby has caught up, which a full quota would prevent.
fn undo_log_bytes(shared: &NodeShared, view: &CatalogView, shard: &ShardInfo) -> Option<u64> {
    let keyspace = view.keyspace_by_id(shard.keyspace())?;
    keyspace.link.as_ref().filter(|link| link.role() == LinkRole::Follows)?;
    let header = RequestHeader { keyspace: keyspace.name.clone(), ..RequestHeader::default() };
    let space = shared.routing(view).space(&header).ok()?;
    let range = kv_proto::keys::range(space.id, space.layout, UNDO_PREFIX, &[UNDO_PREFIX, b"\xff"].concat())?;
    Some(shared.host.context().data().estimated_bytes_in(shard.id(), &range))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_counts_toward_its_quota_in_the_first_pass_after_its_election() {
        let mut measured = MeasuredShards::default();
        let mut is_due = |round, led: &[u64]| measured.take_due(round, led.iter().copied().map(ShardId).collect());
        // A node that has just started leads nothing.
        assert_eq!([is_due(0, &[]), is_due(1, &[]), is_due(2, &[7]), is_due(3, &[7])], [true, false, true, false]);
        assert_eq!([is_due(4, &[8]), is_due(5, &[8]), is_due(SIZES_EVERY, &[8])], [true, false, true]);
    }

    #[test]
    fn backup_keys_and_the_keys_of_deleted_tenants_are_not_unknown() {
        let tenant = |tenant_id, is_deleted| Tenant { tenant_id, is_deleted, ..Tenant::default() };
        let catalog = Catalog { version: 1, tenants: vec![tenant(7, false), tenant(8, true)], ..Catalog::default() };
        assert_eq!(unknown_owners(BTreeSet::from([backup_key::OWNER, 7, 8, 9]), &catalog), BTreeSet::from([9]));
    }

    #[test]
    fn a_node_without_a_catalog_treats_no_key_as_unknown() {
        assert!(unknown_owners(BTreeSet::from([7]), &Catalog::default()).is_empty());
    }
}
