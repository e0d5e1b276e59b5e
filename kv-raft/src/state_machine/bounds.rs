//! Decides where a bounded batch ends, as a pure function of the shard's state.
//!
//! A command of a few bytes can rewrite a large value, by patching it or changing its expiry, or return one, by failing
//! a condition. A bounded batch therefore applies only a prefix of its commands. The rest leave no trace, and the leader
//! proposes them again.
//!
//! Invariants: all replicas end a batch at the same command, so these rules are a part of the log format; the prefix is
//! empty only if the first command exceeds the batch's rewrite limit; a retry of a decided write never exceeds it.
//!
//! Not here: proposing the rest (`replica::proposals`); ending a chunk of entries (`apply`).

use std::collections::BTreeMap;

use kv_proto::limits::VALUE_BYTES_MAX;
use kv_proto::timestamp::Timestamp;

use super::decide::View as _;
use super::overlay::Overlay;
use super::session::Admission;
use crate::command::{Command, Operation, SessionTag};
use crate::data_engine::DataError;

/// A batch ends after the command with which it has written and returned values of this size.
pub(super) const BATCH_VALUE_BYTES_MAX: usize = 8 << 20;

/// Returns whether a batch ends before `command`. Its earlier commands have written and returned `value_bytes`.
pub(super) fn ends_before(
    view: &Overlay<'_, '_>,
    commit: Timestamp,
    command: &Command<'_>,
    value_bytes: usize,
    rewrite_mib_max: u32,
) -> Result<bool, DataError> {
    if value_bytes >= BATCH_VALUE_BYTES_MAX {
        return Ok(true);
    }
    let bytes_max = (rewrite_mib_max as usize).saturating_mul(1 << 20);
    let is_new = |tag: SessionTag| {
        view.sessions().admit(&tag) == Admission::Fresh && view.transactions().txn_record(tag.transaction()).is_none()
    };
    if rewrites(command) <= bytes_max / VALUE_BYTES_MAX || !command.session.is_none_or(is_new) {
        return Ok(false);
    }
    // A prepare does not know which branch will commit. Its locks keep the sizes unchanged until then.
    let (then, otherwise) = command.either();
    Ok(rewrites_more(view, commit, then, bytes_max)?
        || rewrites_more(view, commit, otherwise.unwrap_or_default(), bytes_max)?)
}

/// Returns the number of values whose expiry a command changes.
pub(super) fn rewrites(command: &Command<'_>) -> usize {
    command.operations.iter().filter(|operation| matches!(operation, Operation::Expire { .. })).count()
}

/// Returns whether `operations` change the expiry of more than `bytes_max` of values.
fn rewrites_more(
    view: &Overlay<'_, '_>,
    commit: Timestamp,
    operations: &[Operation<'_>],
    bytes_max: usize,
) -> Result<bool, DataError> {
    let mut written = BTreeMap::new();
    let mut bytes = 0;
    for operation in operations {
        if let Operation::Put { key, value } | Operation::PutUntil { key, value, .. } = *operation {
            written.insert(key, value.len());
        } else if let Operation::Expire { key, .. } = *operation {
            bytes += if let Some(size) = written.get(key) {
                *size
            } else {
                let stored = view.header(key)?.filter(|header| header.stamp.is_alive(commit));
                stored.map_or(0, |header| header.value_bytes)
            };
            if bytes > bytes_max {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
