//! Evaluates increments and adds as pure functions. The leader has computed the new values, because the state machine
//! cannot read encrypted values, and the command names the state that the leader assumed: an increment in its condition,
//! and a batch in operations of their own, since its conditions are the client's.
//!
//! Invariants: a wrong assumption leaves no trace in the session; a retry gets the outcome of the first attempt whose
//! assumption held, whatever the key holds by then.
//!
//! Not here: the arithmetic (kv-node, `requests::counters`); other commands (`decide`).

use std::sync::Arc;

use bytes::Bytes;
use kv_proto::timestamp::Timestamp;

use super::decide::{Decision, Edit, View, holds, operate, refusal};
use super::session::{AddedReply, Admission, CounterReply, Outcome, StoredReply};
use super::steps::unchanged;
use crate::command::{Command, Operation, Reply, Sums};

/// Returns the decision on a command whose conditions hold, if its adds cannot be applied.
pub(super) fn check_adds<'a, V: View>(
    view: &V,
    commit: Timestamp,
    command: &Command<'a>,
) -> Result<Option<Decision<'a>>, V::Error> {
    for assumed in command.assumptions() {
        if !holds(view, commit, assumed)? {
            return Ok(Some(unchanged(Reply::Outdated)));
        }
    }
    let is_refused = command.operations.iter().any(|operation| matches!(operation, Operation::Add { sum: None, .. }));
    let settle = command.session.map(|tag| Edit::Settle { tag, outcome: Some(Outcome::Refused) });
    Ok(is_refused.then(|| Decision { reply: Reply::AddRefused, edits: settle.into_iter().collect() }))
}

/// Returns the position and the sum of each add.
pub(super) fn adds<'a>(command: &Command<'a>) -> impl Iterator<Item = (u32, &'a [u8])> {
    command.operations.iter().filter_map(|operation| {
        let Operation::Add { position, sum, .. } = *operation else { return None };
        Some((position, sum.unwrap_or_default()))
    })
}

/// Returns the reply to an applied command, and the outcome for its session. Both include the sums of any adds.
#[inline]
pub(super) fn applied(command: &Command<'_>, written: StoredReply) -> (Reply, Outcome) {
    if !command.has_adds() {
        return (written.into(), Outcome::Written(written));
    }
    let added = AddedReply { written, sums: Sums::from_iter(adds(command)) };
    (Reply::from(&added), Outcome::Added(Arc::new(added)))
}

/// Decides a command whose only operation sets a counter to `value`.
pub(super) fn decide<'a, V: View>(
    view: &V,
    commit: Timestamp,
    command: &Command<'a>,
    value: Option<&[u8]>,
) -> Result<Decision<'a>, V::Error> {
    let settled = |reply, mut edits: Vec<Edit<'a>>, outcome| {
        edits.extend(command.session.map(|tag| Edit::Settle { tag, outcome }));
        Ok(Decision { reply, edits })
    };
    match command.session.map_or(Admission::Fresh, |tag| view.sessions().admit(&tag)) {
        Admission::Fresh => {}
        Admission::Repeated(Outcome::Counted(first)) => return settled(Reply::from(&*first), Vec::new(), None),
        Admission::Repeated(Outcome::Refused) => return settled(Reply::Aborted, Vec::new(), None),
        Admission::Stale | Admission::Repeated(Outcome::Written(_) | Outcome::Added(_) | Outcome::Etcd(_)) => {
            return Ok(unchanged(Reply::SessionStale));
        }
        Admission::Full => return Ok(unchanged(Reply::SessionsFull)),
    }
    if view.transactions().lock_out(command) {
        return Ok(unchanged(Reply::Locked));
    }
    if let Some(refusal) = refusal(view, commit, &command.conditions)? {
        return Ok(unchanged(refusal));
    }
    let Some(value) = value else { return settled(Reply::Aborted, Vec::new(), Some(Outcome::Refused)) };
    let (edits, _) = operate(view, commit, &command.operations)?;
    let counted = CounterReply { commit, value: Bytes::copy_from_slice(value) };
    settled(Reply::from(&counted), edits, Some(Outcome::Counted(Arc::new(counted))))
}
