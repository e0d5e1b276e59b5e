//! Deletes the keys of a lease with the command that ends it, so that they disappear in one revision.
//!
//! Invariants: all replicas choose the same keys, in key order.
//!
//! Not here: the keys beyond the work of one command, which the leader deletes as in any keyspace (`replica::leases`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_proto::ids::LeaseId;
use kv_proto::timestamp::Timestamp;
use typed_arena::Arena;

use super::txn::Work;
use crate::blocking::off_async_threads;
use crate::command::Operation;
use crate::data_engine::{DataError, EtcdShard};
use crate::state_machine::decide::{Edit, operate};
use crate::state_machine::overlay::Overlay;

/// Returns the edits that delete the keys of the leases that `edits` end.
pub(super) fn delete_attached<'a>(
    overlay: &Overlay<'a, '_>,
    shard: &EtcdShard,
    edits: &[Edit<'a>],
    commit: Timestamp,
    work: &mut Work,
    arena: &'a Arena<Bytes>,
) -> Result<Vec<Edit<'a>>, DataError> {
    let mut is_ended = BTreeMap::new();
    for edit in edits {
        if let Some(lease) = edit.changed_key().and_then(|key| LeaseId::of_key(shard.decode(key))) {
            is_ended.insert(lease, matches!(edit, Edit::Delete { .. }));
        }
    }
    is_ended.retain(|_, is_ended| *is_ended);
    // A copy gets the deletions of the keys from its source, and a standby must be able to undo them.
    if is_ended.is_empty() || shard.revisions.is_paused {
        return Ok(Vec::new());
    }
    let changed: BTreeSet<&[u8]> = edits.iter().filter_map(Edit::changed_key).collect();
    let mut deletions = Vec::new();
    let mut visit = |key: &[u8], value_bytes: usize| {
        if changed.contains(key) {
            return false;
        }
        let is_spent = work.add(key.len() + value_bytes).is_err();
        if !is_spent {
            deletions.push(Operation::Delete { key: arena.alloc(Bytes::copy_from_slice(key)) });
        }
        is_spent
    };
    off_async_threads(|| is_ended.keys().try_for_each(|lease| overlay.walk_attached(shard, *lease, &mut visit)))?;
    Ok(operate(overlay, commit, &deletions)?.0)
}
