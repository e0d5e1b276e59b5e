//! Txn, Put and DeleteRange: sends a transaction to the shard, and builds etcd's response from the reply.
//!
//! The reply holds only small results. The others are read afterwards from history. No key changes twice, so an
//! operation sees the revision before the transaction, except for the keys that earlier operations changed. For
//! `put b; range a..z; delete c` at revision 8, the range has `b` from revision 8, and all other keys from revision 7.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kv_memory::{Charge, Class};
use kv_proto::etcd::Selection;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::etcdserverpb::response_op::Response;
use kv_proto::pb::etcd::etcdserverpb::{
    DeleteRangeResponse, PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, ResponseOp, TxnRequest,
    TxnResponse,
};
use kv_proto::pb::etcd::mvccpb::KeyValue;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Call, OperationResult, PageRequest, Refusal, Reply};

use crate::error::Error;
use crate::framing::frame;
use crate::node::Caller;
use crate::range::RangeReader;
use crate::range::collector::Collector;
use crate::shard::{Shard, accepted, reply_bytes};
use crate::validate;

const COUNT_TIMEOUT: Duration = Duration::from_millis(500);

/// Serves Put or DeleteRange. Returns the encoded response.
pub(crate) async fn single(
    shard: &Shard,
    caller: &dyn Caller,
    request: Request,
    request_charge: &mut Charge,
    charge: &mut Charge,
) -> Result<Bytes, Error> {
    let txn = TxnRequest { success: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() };
    let TxnResponse { header, mut responses, .. } = run(shard, caller, txn, Some(request_charge), charge).await?;
    match responses.pop().and_then(|operation| operation.response) {
        Some(Response::ResponsePut(put)) => Ok(frame(&PutResponse { header, ..put })),
        Some(Response::ResponseDeleteRange(delete)) => Ok(frame(&DeleteRangeResponse { header, ..delete })),
        Some(Response::ResponseRange(_) | Response::ResponseTxn(_)) | None => Err(Error::IncompleteReply),
    }
}

/// Serves Txn. `request_charge` covers `txn`, and `charge` grows to cover the response.
pub(crate) async fn run(
    shard: &Shard,
    caller: &dyn Caller,
    txn: TxnRequest,
    request_charge: Option<&mut Charge>,
    charge: &mut Charge,
) -> Result<TxnResponse, Error> {
    validate::txn(&txn)?;
    // etcd also reads locally for a transaction with conditions alone. kv's followers lag more, so the leader serves it.
    let serializable = txn.all_operations().next().is_some()
        && txn
            .all_operations()
            .all(|operation| matches!(operation, Request::RequestRange(range) if range.serializable));
    let mut call = Call { serializable, ..Kind::Txn(txn.clone()).into() };
    let mut reply;
    if call.is_write() {
        reply = if txn.all_deleted_ranges().next().is_some() {
            Box::pin(delete_ranges(shard, caller, &txn, &mut call)).await?
        } else {
            accepted(shard.call(caller, &call).await?)?
        };
        if !charge.try_overdraw(reply_bytes(&reply)) {
            // A write cannot be repeated, but its results can be read again once there is memory for them.
            reply.results.iter_mut().for_each(|result| result.is_deferred |= result.found.take().is_some());
        }
        if let Some(request_charge) = request_charge.filter(|_| reply.results.iter().any(|result| result.is_deferred)) {
            // The rest is a read, which may wait for slow clients and should not hold up other writes. If reads have no
            // room, the charge stays, because an applied write cannot be refused.
            let mut query = shard.charge(Class::Queries);
            if query.try_resize(request_charge.bytes()) {
                *request_charge = query;
            }
        }
    } else {
        reply = accepted(Box::pin(shard.read(Some(caller), &call, charge)).await?)?;
    }
    drop(call);
    let header = Some(shard.header(&reply));
    let changes = reply.results.iter().filter(|result| result.changed > 0).count();
    let mut replay = Replay {
        shard,
        charge,
        branches: reply.branches.into_iter(),
        results: reply.results.into_iter(),
        before: reply.revision - i64::from(changes > 0),
        after: reply.revision,
        changes_left: changes,
        puts: BTreeMap::new(),
        deletions: Vec::new(),
    };
    match replay.txn(&txn).await {
        Ok(response) => Ok(TxnResponse { header, ..response }),
        Err(error) if changes == 0 => Err(error),
        Err(Error::ResponseTooLarge) => Err(Error::ResultsLost),
        Err(error) => {
            tracing::debug!(error = error.text(), "cannot read the results of an applied etcd transaction");
            Err(Error::TimedOut)
        }
    }
}

/// Makes the call for a transaction that deletes ranges. A large deletion does not keep the events in the order of their
/// operations, so a transaction with several operations becomes one only if it must.
async fn delete_ranges(shard: &Shard, caller: &dyn Caller, txn: &TxnRequest, call: &mut Call) -> Result<Reply, Error> {
    if let [Request::RequestDeleteRange(delete)] = txn.all_operations().take(2).collect::<Vec<_>>()[..]
        && caller.check(Verb::Write, Some(Selection::new(&delete.key, &delete.range_end)), None).is_ok()
    {
        let count = PageRequest { key: delete.key.clone(), range_end: delete.range_end.clone(), ..Default::default() };
        // The count only chooses the faster way. If it fails, the deletion reports the cause.
        let counted = shard
            .node
            .follow_up(shard.identity, Call { serializable: true, ..Kind::Page(count).into() }, COUNT_TIMEOUT)
            .await;
        let page = counted.ok().and_then(|reply| reply.page);
        call.is_large_deletion = page.is_some_and(|page| page.count >= shard.node.large_deletion_keys_min());
    }
    let reply = shard.call(caller, call).await?;
    if reply.refusal() != Refusal::TooLarge || call.is_large_deletion {
        return accepted(reply);
    }
    call.is_large_deletion = true;
    accepted(shard.call(caller, call).await?)
}

/// Follows the operations that the shard ran, in order.
struct Replay<'a> {
    shard: &'a Shard,
    charge: &'a mut Charge,
    branches: std::vec::IntoIter<bool>,
    results: std::vec::IntoIter<OperationResult>,
    /// The revisions before and after the transaction.
    before: i64,
    after: i64,
    /// The number of operations from the current one on that changed keys.
    changes_left: usize,
    /// The keys that earlier operations put, each with its new version once that has been read.
    puts: BTreeMap<Bytes, Option<KeyValue>>,
    /// The earlier deletions that found keys.
    deletions: Vec<Selection<'a>>,
}

fn plain_range(key: &Bytes, range_end: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), range_end: range_end.clone(), ..RangeRequest::default() }
}

impl<'a> Replay<'a> {
    async fn txn(&mut self, txn: &'a TxnRequest) -> Result<TxnResponse, Error> {
        let succeeded = self.branches.next().ok_or(Error::IncompleteReply)?;
        let mut responses = Vec::new();
        for operation in if succeeded { &txn.success } else { &txn.failure } {
            let response = match &operation.request {
                None => continue,
                Some(Request::RequestTxn(nested)) => Response::ResponseTxn(Box::pin(self.txn(nested)).await?),
                Some(Request::RequestRange(range)) => {
                    let result = self.next_result()?;
                    let response = self.read(range.clone(), result).await?;
                    Response::ResponseRange(RangeResponse { header: self.header(), ..response })
                }
                Some(Request::RequestPut(put)) => {
                    let result = self.next_result()?;
                    let prev_kv = self.read(plain_range(&put.key, &Bytes::new()), result).await?.kvs.pop();
                    self.puts.insert(put.key.clone(), None);
                    self.changes_left = self.changes_left.saturating_sub(1);
                    Response::ResponsePut(PutResponse { header: self.header(), prev_kv })
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    let result = self.next_result()?;
                    let deleted = result.changed;
                    let prev_kvs = self.read(plain_range(&delete.key, &delete.range_end), result).await?.kvs;
                    if deleted > 0 {
                        self.deletions.push(Selection::new(&delete.key, &delete.range_end));
                        self.changes_left = self.changes_left.saturating_sub(1);
                    }
                    Response::ResponseDeleteRange(DeleteRangeResponse { header: self.header(), deleted, prev_kvs })
                }
            };
            responses.push(ResponseOp { response: Some(response) });
        }
        // etcd leaves the header of a nested transaction empty.
        Ok(TxnResponse { header: Some(ResponseHeader::default()), succeeded, responses })
    }

    fn next_result(&mut self) -> Result<OperationResult, Error> {
        self.results.next().ok_or(Error::IncompleteReply)
    }

    fn has_changed(&self) -> bool {
        !self.puts.is_empty() || !self.deletions.is_empty()
    }

    /// Returns the header of an operation's response. It has only a revision, which advances at the first change.
    fn header(&self) -> Option<ResponseHeader> {
        let revision = if self.has_changed() { self.after } else { self.before };
        Some(ResponseHeader { revision, ..ResponseHeader::default() })
    }

    /// Returns the keys that the current operation found.
    async fn read(&mut self, range: RangeRequest, result: OperationResult) -> Result<RangeResponse, Error> {
        if !result.is_deferred {
            let mut collector = Collector::new(range);
            if let Some(found) = result.found {
                collector.add(vec![found], 1);
            }
            return Ok(collector.finish());
        }
        let revision = if range.revision > 0 {
            range.revision
        } else if !self.has_changed() {
            self.before
        } else if self.changes_left == 0 {
            self.after
        } else {
            return Box::pin(self.read_between_changes(range)).await;
        };
        Box::pin(RangeReader::new(range, revision).finish(self.shard, self.charge)).await
    }

    /// Reads a state that no revision has, by applying the earlier changes to each page of the previous revision.
    async fn read_between_changes(&mut self, range: RangeRequest) -> Result<RangeResponse, Error> {
        let mut written = Vec::new();
        for (key, version) in &mut self.puts {
            if !Selection::new(&range.key, &range.range_end).contains(key) {
                continue;
            }
            if version.is_none() {
                let reader = RangeReader::new(plain_range(key, &Bytes::new()), self.after);
                *version = reader.finish(self.shard, self.charge).await?.kvs.pop();
            }
            written.extend(version.clone());
        }
        let mut reader = RangeReader::new(range, self.before);
        let other_bytes = self.charge.bytes();
        while !reader.is_done() {
            let page = reader.next_page(self.shard, usize::MAX, self.charge).await?;
            let mut kvs = page.kvs;
            kvs.retain(|kv| {
                !self.puts.contains_key(&kv.key) && !self.deletions.iter().any(|keys| keys.contains(&kv.key))
            });
            for kv in written.drain(..written.partition_point(|kv| reader.is_done() || kv.key < page.next_key)) {
                kvs.insert(kvs.partition_point(|other| other.key < kv.key), kv);
            }
            let count = kvs.len() as i64;
            reader.collector.add(kvs, count);
            self.charge.set(other_bytes + reader.collector.bytes);
        }
        Ok(reader.collector.finish())
    }
}
