//! Evaluates an increment as a pure function. The leader has computed the new value, because the state machine cannot
//! read encrypted values, and the command's condition names the state that the leader assumed.
//!
//! Invariants: a wrong assumption leaves no trace in the session; a retry gets the outcome of the first attempt whose
//! assumption held, whatever the key holds by then.
//!
//! Not here: the arithmetic (kv-node, `requests::increment`); other commands (`decide`).

use std::sync::Arc;

use bytes::Bytes;
use kv_proto::timestamp::Timestamp;

use super::decide::{Decision, Edit, View, operate, refusal};
use super::session::{Admission, CounterReply, Outcome};
use super::steps::unchanged;
use crate::command::{Command, Reply};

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
        Admission::Stale | Admission::Repeated(Outcome::Written(_)) => return Ok(unchanged(Reply::SessionStale)),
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
