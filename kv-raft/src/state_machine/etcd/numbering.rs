//! Gives the edits of one command their revision, and maintains the index of the keys that are attached to leases.
//!
//! Invariants: a command that changes visible keys adds exactly one revision, and leaves one put or deletion for each
//! of them; the index has exactly the visible keys that have a lease.

use std::collections::BTreeSet;

use kv_proto::ids::LeaseId;
use kv_proto::timestamp::Timestamp;

use crate::command::{KeyRevisions, Lifetime};
use crate::data_engine::{EtcdShard, IndexChange};
use crate::state_machine::decide::{Edit, View};

/// Numbers the edits, and advances the shard's revision if they change a visible key. `view` is the state before them.
/// Adds the changes of visible keys to `indexed`.
pub(super) fn number<'a, V: View>(
    view: &V,
    shard: &mut EtcdShard,
    edits: Vec<Edit<'a>>,
    commit: Timestamp,
    indexed: &mut Vec<IndexChange>,
) -> Result<Vec<Edit<'a>>, V::Error> {
    let revision = shard.revisions.current + 1;
    let mut numbered = Vec::with_capacity(edits.len());
    let mut seen = BTreeSet::new();
    // A native batch may change a key several times, and only its last change counts.
    for mut edit in edits.into_iter().rev() {
        if let Edit::Renew { key, stamp, .. } = &mut edit
            && !stamp.revisions.is_some()
            && shard.is_visible(key)
        {
            // The renewal rewrites a version of this command.
            stamp.revisions =
                view.stamp(key)?.map_or(KeyRevisions::NONE, |before| before.revisions).after_put(revision);
        }
        if let Some(key) = edit.changed_key().filter(|key| shard.is_visible(key)) {
            if !seen.insert(key) {
                continue;
            }
            let before = view.stamp(key)?;
            let old_lease = before.and_then(|before| lease_of(before.ends));
            let mut new_lease = None;
            if let Edit::Put { revisions, ends, .. } = &mut edit {
                *revisions = before.map_or(KeyRevisions::NONE, |before| before.revisions).after_put(revision);
                new_lease = lease_of(*ends);
            } else if before.is_none() {
                continue;
            }
            let is_deletion = matches!(edit, Edit::Delete { .. });
            indexed.push(IndexChange { key: key.into(), commit, replaced: before, is_deletion });
            if old_lease != new_lease {
                numbered.extend(old_lease.map(|lease| Edit::SetAttached { key, lease, is_attached: false }));
                numbered.extend(new_lease.map(|lease| Edit::SetAttached { key, lease, is_attached: true }));
            }
            shard.revisions.current = revision;
        }
        // A later change replaces the row of a renewal.
        if !matches!(edit, Edit::Renew { key, .. } if seen.contains(key)) {
            numbered.push(edit);
        }
    }
    numbered.reverse();
    Ok(numbered)
}

fn lease_of(ends: Lifetime) -> Option<LeaseId> {
    if let Lifetime::With(lease) = ends { Some(lease) } else { None }
}
