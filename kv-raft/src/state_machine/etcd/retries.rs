//! Converts between the reply to an etcd call and the form in which a session stores it for retries.
//!
//! Invariants: the stored form has no keys or values, so it is small, and equal on all replicas. A retry gets its
//! results deferred, and the frontend reads them from the history at the stored revision.
//!
//! Not here: the sessions (`session`).

use std::sync::Arc;

use kv_proto::pb::etcd::etcdserverpb::TxnRequest;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, OperationResult, Reply as CallReply};
use prost::Message as _;

use crate::command::Reply;
use crate::data_engine::DataError;
use crate::data_engine::rows::damaged;
use crate::state_machine::session::{EtcdReply, Outcome};

/// Returns the outcome to store for a reply, or `None` if the reply is not that of an etcd call.
pub(crate) fn stored_outcome(reply: &Reply) -> Option<Outcome> {
    let Reply::Etcd { commit, reply } = reply else { return None };
    let count = |result: &OperationResult| OperationResult { changed: result.changed, ..OperationResult::default() };
    let stored = CallReply {
        revision: reply.revision,
        refusal: reply.refusal,
        branches: reply.branches.clone(),
        results: reply.results.iter().map(count).collect(),
        lease: reply.lease.clone(),
        ..CallReply::default()
    };
    Some(Outcome::Etcd(Arc::new(EtcdReply { commit: *commit, encoded: stored.encode_to_vec().into() })))
}

/// Returns the reply to a retry of `call`, without the current term and compacted revision.
pub(super) fn repeated_reply(stored: &EtcdReply, call: &Call) -> Result<CallReply, DataError> {
    let mut reply = CallReply::decode(stored.encoded.clone()).map_err(|_| damaged("stored etcd reply"))?;
    if let Some(Kind::Txn(txn)) = &call.kind {
        defer_results(txn, &mut reply.branches.iter(), &mut reply.results.iter_mut());
    }
    Ok(reply)
}

/// Defers the result of each operation that ran and returns keys.
fn defer_results(
    txn: &TxnRequest,
    branches: &mut std::slice::Iter<'_, bool>,
    results: &mut std::slice::IterMut<'_, OperationResult>,
) {
    let Some(&holds) = branches.next() else { return };
    let branch = if holds { &txn.success } else { &txn.failure };
    for operation in branch.iter().filter_map(|operation| operation.request.as_ref()) {
        if let Request::RequestTxn(nested) = operation {
            defer_results(nested, branches, results);
        } else if let Some(result) = results.next() {
            result.is_deferred = match operation {
                Request::RequestPut(put) => put.prev_kv,
                Request::RequestDeleteRange(delete) => delete.prev_kv && result.changed > 0,
                Request::RequestRange(_) | Request::RequestTxn(_) => true,
            };
        }
    }
}
