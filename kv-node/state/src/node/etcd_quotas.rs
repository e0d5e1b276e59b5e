//! Charges the etcd stores that this node leads to their tenants, and limits the history that is not charged
//! (docs/adr/0104).
//!
//! Invariants: a tenant pays only for data that its clients can free; a store that serves clients is never compacted
//! because of its size.
//!
//! Not here: counting (kv-raft, `data_engine::etcd`); other keyspaces, which are charged for their files (`tenants`).

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_proto::pb::admin::v1::{Keyspace, KeyspaceState, LinkRole};
use kv_raft::data_engine::{HistoryTrim, StoreSize};
use kv_raft::replica::Replica;

use super::shared::NodeShared;

/// A store may keep this many times its tenant's quota as history that is not charged.
const HISTORY_QUOTAS_MAX: u64 = 4;

/// A trim leaves one such part of the limit free, so that a busy store needs no trim in every pass.
const TRIM_HEADROOM_PARTS: u64 = 8;

/// What a store costs its tenant, and the history that it must give up.
#[derive(Debug, PartialEq, Eq)]
struct Assessment {
    charged_bytes: u64,
    trim: Option<HistoryTrim>,
}

/// A store that is a copy has no clients that could compact it. Its undo log is deleted only when it has caught up,
/// which a full quota would prevent.
fn assess(size: StoreSize, quota_bytes: u64, is_copy: bool) -> Assessment {
    let limit = quota_bytes.saturating_mul(HISTORY_QUOTAS_MAX);
    let (counted_bytes, free_history_bytes) = if is_copy {
        (size.live_bytes.saturating_sub(size.undo_bytes), size.compacted_bytes + size.uncompacted_bytes)
    } else {
        // No trim can free trailing or pinned history, so only the quota bounds it.
        let excess_bytes = if limit > 0 { (size.trailing_bytes + size.pinned_bytes).saturating_sub(limit) } else { 0 };
        (size.controlled_bytes() + excess_bytes, size.compacted_bytes)
    };
    let trim = HistoryTrim { kept_bytes: limit - limit / TRIM_HEADROOM_PARTS, may_compact: is_copy };
    // A store that fitted its quota thanks to compression must still fit after the upgrade.
    let file_bytes = size.file_bytes.unwrap_or(u64::MAX);
    let is_trim_due = limit > 0 && free_history_bytes > limit && file_bytes > quota_bytes;
    Assessment { charged_bytes: counted_bytes.min(file_bytes), trim: is_trim_due.then_some(trim) }
}

/// Returns whether a store is a standby, or will compact all its history before it serves its next call.
fn is_copy(shared: &NodeShared, keyspace: &Keyspace, replica: &Replica) -> bool {
    let generation = keyspace.etcd.as_ref().map_or(0, |state| state.generation);
    keyspace.link.as_ref().is_some_and(|link| link.role() == LinkRole::Follows)
        || shared.host.context().data().view(replica.shard()).is_ok_and(|view| view.must_raise(generation))
}

/// Measures the stores of these leaders, and starts the trims that are due. Their counters must be complete.
pub(super) async fn measure(shared: &Arc<NodeShared>, leaders: Vec<Arc<Replica>>) -> Option<BTreeMap<u64, u64>> {
    let mut bytes = BTreeMap::new();
    if leaders.is_empty() {
        return Some(bytes);
    }
    let assess_all = move |shared: &NodeShared| {
        let view = shared.view.load();
        let assess_one = |replica: Arc<Replica>| {
            let keyspace = view.keyspace_by_id(view.shard(replica.shard())?.keyspace())?;
            // A restore may have just replaced such a store, and the tenant must not pay for both.
            if keyspace.state() == KeyspaceState::Deleting {
                return None;
            }
            let tenant = view.policies().tenant(keyspace.tenant_id)?;
            let size = shared.host.context().data().store_size(replica.shard()).ok()??;
            Some((tenant.tenant_id, assess(size, tenant.bytes, is_copy(shared, keyspace, &replica)), replica))
        };
        Ok(leaders.into_iter().filter_map(assess_one).collect::<Vec<_>>())
    };
    for (tenant, Assessment { charged_bytes, trim }, replica) in shared.blocking(assess_all).await.ok()? {
        *bytes.entry(tenant).or_default() += charged_bytes;
        if let Some(trim) = trim {
            replica.trim_history(trim);
        }
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: StoreSize = StoreSize {
        live_bytes: 30,
        undo_bytes: 10,
        uncompacted_bytes: 50,
        compacted_bytes: 400,
        trailing_bytes: 0,
        pinned_bytes: 0,
        file_bytes: None,
    };

    #[test]
    fn compacted_history_is_free_up_to_its_limit() {
        for quota_bytes in [0, 100, u64::MAX] {
            assert_eq!(assess(SIZE, quota_bytes, false), Assessment { charged_bytes: 80, trim: None });
        }
        assert_eq!(assess(SIZE, 20, false).trim, Some(HistoryTrim { kept_bytes: 70, may_compact: false }));
    }

    #[test]
    fn an_upgraded_store_whose_files_fit_is_neither_full_nor_trimmed() {
        let upgraded = |bytes| assess(StoreSize { file_bytes: Some(bytes), ..SIZE }, 20, false);
        assert_eq!(upgraded(15), Assessment { charged_bytes: 15, trim: None });
        assert_eq!(upgraded(90), assess(SIZE, 20, false));
    }

    #[test]
    fn trailing_history_is_charged_only_beyond_the_limit() {
        let charged = |trailing_bytes| assess(StoreSize { trailing_bytes, ..SIZE }, 100, false).charged_bytes;
        assert_eq!([400, 405].map(charged), [80, 85]);
    }

    #[test]
    fn a_copy_pays_only_for_its_keys_and_all_its_history_is_limited() {
        let trim = Some(HistoryTrim { kept_bytes: 350, may_compact: true });
        assert_eq!(assess(SIZE, 100, true), Assessment { charged_bytes: 20, trim });
    }
}
