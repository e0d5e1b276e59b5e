//! The checks of a command that renews leases, or attaches keys to them. Pure.
//!
//! A lease may be in another shard, so the state machine cannot see whether it has ended. That does no harm to a key that
//! is absent or already attached to that lease. Any other key would be replaced and then deleted, although it may belong
//! to a live owner. The state machine therefore asks the leader to read the lease:
//!
//! ```text
//! put k with lease 7, CheckLeases(unread)            k has version 90   ->  LeaseUnconfirmed
//! put k with lease 7, CheckLeases(alive after 95)    k has version 90   ->  written
//! ```
//!
//! Invariants: a command replaces only versions that were written before its leases were last seen alive.
//!
//! Not here: the owners of leases (`decide`); reading a lease (kv-node, `serve::attachments`).

use kv_proto::timestamp::Timestamp;

use super::decide::{Decision, Edit, View};
use super::session::Outcome;
use crate::command::{Command, Expiry, LeaseStatus, Lifetime, Operation, Reply};
use crate::data_engine::Access;

/// Returns the decision on a command that may not attach its keys. Both branches count, because a participant does not know
/// which of them will apply.
#[inline]
pub(super) fn check_attachments<'a, V: View>(
    view: &V,
    at: Timestamp,
    command: &Command<'_>,
) -> Result<Option<Decision<'a>>, V::Error> {
    let Some(&Operation::CheckLeases(status)) = command.operations.last() else { return Ok(None) };
    refuse_attachments(view, at, command, status)
}

/// Kept out of line, so that other commands pay only for the test in [`check_attachments`].
#[inline(never)]
fn refuse_attachments<'a, V: View>(
    view: &V,
    at: Timestamp,
    command: &Command<'_>,
    status: LeaseStatus,
) -> Result<Option<Decision<'a>>, V::Error> {
    for (key, lease) in command.operations.iter().filter_map(Operation::attachment) {
        let other = view.stamp(key)?.filter(|stamp| stamp.is_alive(at) && stamp.ends != Lifetime::With(lease));
        let Some(other) = other else { continue };
        match status {
            LeaseStatus::AliveAfter(confirmed) if other.commit <= confirmed => {}
            LeaseStatus::AliveAfter(_) => {
                return Ok(Some(Decision { reply: Reply::LeaseUnconfirmed, edits: Vec::new() }));
            }
            LeaseStatus::Ended(lease) => {
                // The client sees this refusal, so a late attempt of the write must not apply.
                let refused = command.session.map(|tag| Edit::Settle { tag, outcome: Some(Outcome::Refused) });
                return Ok(Some(Decision { reply: Reply::LeaseEnded(lease), edits: refused.into_iter().collect() }));
            }
        }
    }
    Ok(None)
}

/// Returns whether an [`Expiry::Renewal`] meets a read lock on a key that is no longer a lease. Making it one would
/// create a new version.
pub(super) fn converts_locked_key<V: View>(view: &V, command: &Command<'_>) -> Result<bool, V::Error> {
    if view.transactions().is_empty() {
        return Ok(false);
    }
    for operation in &command.operations {
        if let Operation::Expire { key, expiry: Some(Expiry::Renewal { .. }) } = *operation
            && view.transactions().is_locked(key, Access::Write)
            && view.stamp(key)?.is_some_and(|stamp| stamp.ends.lease_owner().is_none())
        {
            return Ok(true);
        }
    }
    Ok(false)
}
