//! The transactions and watches that locks and elections make for their caller.

use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use kv_memory::{Charge, Class};
use kv_proto::encoded::decode;
use kv_proto::pb::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use kv_proto::pb::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::etcdserverpb::response_op::Response;
use kv_proto::pb::etcd::etcdserverpb::watch_request::RequestUnion;
use kv_proto::pb::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, RangeRequest, RequestOp, ResponseHeader, TxnRequest,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use kv_proto::pb::etcd::mvccpb::{Event, KeyValue};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::error::Error;
use crate::framing::{MessageReader, frame};
use crate::node::Caller;
use crate::shard::{BACKOFF_MAX, Shard};
use crate::watch::WatchService;
use crate::{lease, txn};

/// The TTL of the lease that a request without one gets, as in etcd.
const DEFAULT_LEASE_SECONDS: i64 = 60;

/// The keyspace, as one call of the Lock or Election service uses it.
pub(crate) struct RecipeClient {
    pub(crate) shard: Shard,
    pub(crate) caller: Arc<dyn Caller>,
    pub(crate) watches: Arc<WatchService>,
    /// Bounds the keyspace's waiters, including those that are being withdrawn.
    pub(crate) waiters: Arc<Semaphore>,
}

/// The result of a transaction with at most two ranges.
pub(super) struct TxnResult {
    pub(super) header: ResponseHeader,
    pub(super) succeeded: bool,
    /// The first key of each range.
    pub(super) found: [Option<KeyValue>; 2],
}

impl RecipeClient {
    /// Returns an empty charge for a result.
    pub(super) fn charge(&self) -> Charge {
        self.shard.charge(Class::Responses)
    }

    pub(super) async fn txn(
        &self,
        compare: Vec<Compare>,
        success: Vec<Request>,
        failure: Vec<Request>,
    ) -> Result<TxnResult, Error> {
        self.charged_txn(compare, success, failure, &mut self.charge()).await
    }

    async fn charged_txn(
        &self,
        compare: Vec<Compare>,
        success: Vec<Request>,
        failure: Vec<Request>,
        charge: &mut Charge,
    ) -> Result<TxnResult, Error> {
        let branch = |all: Vec<Request>| all.into_iter().map(|one| RequestOp { request: Some(one) }).collect();
        let request = TxnRequest { compare, success: branch(success), failure: branch(failure) };
        // The box keeps an idle waiter small.
        let response = Box::pin(txn::run(&self.shard, &*self.caller, request, None, charge)).await?;
        let mut ranges = response.responses.into_iter().filter_map(|operation| {
            let Some(Response::ResponseRange(range)) = operation.response else { return None };
            Some(range.kvs.into_iter().next())
        });
        let found = [ranges.next().flatten(), ranges.next().flatten()];
        Ok(TxnResult { header: response.header.unwrap_or_default(), succeeded: response.succeeded, found })
    }

    /// Replaces `charge` with the memory of the result.
    pub(super) async fn read(&self, ranges: Vec<RangeRequest>, charge: &mut Charge) -> Result<TxnResult, Error> {
        charge.set(0);
        self.charged_txn(vec![], ranges.into_iter().map(Request::RequestRange).collect(), vec![], charge).await
    }

    /// Repeats a read of the current state through outages and overload, unless the caller requires a leader.
    pub(super) async fn read_with_retries(
        &self,
        ranges: Vec<RangeRequest>,
        charge: &mut Charge,
    ) -> Result<TxnResult, Error> {
        loop {
            match self.read(ranges.clone(), charge).await {
                Err(error) if error.is_transient() && !matches!(error, Error::NoLeader | Error::CutOff) => {
                    sleep(BACKOFF_MAX).await;
                }
                result => return result,
            }
        }
    }

    /// Returns `id`, or grants a lease if it is 0.
    pub(super) async fn lease_or_default(&self, id: i64) -> Result<i64, Error> {
        if id != 0 {
            return Ok(id);
        }
        Ok(lease::grant(&self.shard, &*self.caller, LeaseGrantRequest { id, ttl: DEFAULT_LEASE_SECONDS }).await?.id)
    }

    /// Returns the events of some ranges after a revision. If a watch fails or is compacted, the stream ends after a
    /// pause. The caller must then read the keys again, and so gets any lasting error.
    pub(super) fn events(&self, ranges: Vec<RangeRequest>, after: i64) -> BoxStream<'static, Event> {
        let create = move |RangeRequest { key, range_end, .. }| {
            let watch = WatchCreateRequest { key, range_end, start_revision: after + 1, ..Default::default() };
            Ok(frame(&WatchRequest { request_union: Some(RequestUnion::CreateRequest(watch)) }))
        };
        let requests = MessageReader::new(stream::iter(ranges).map(create).boxed());
        let responses = self.watches.serve(self.shard.clone(), Arc::clone(&self.caller), requests);
        let batches = stream::unfold(MessageReader::new(responses).messages(), |mut responses| async move {
            match responses.try_next().await.ok().flatten().map(decode::<WatchResponse>) {
                Some(Ok(response)) if !response.canceled => Some((stream::iter(response.events), responses)),
                Some(_) | None => {
                    sleep(BACKOFF_MAX).await;
                    None
                }
            }
        });
        batches.flatten().boxed()
    }
}

/// Returns the key of a lease in a queue. Go prints a negative id with a sign.
pub(super) fn queue_key(name: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    [name, format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

pub(super) fn single(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

/// Selects the head of a queue.
pub(super) fn oldest(name: &[u8]) -> RangeRequest {
    RangeRequest {
        key: [name, b"/"].concat().into(),
        range_end: [name, &[b'/' + 1]].concat().into(),
        limit: 1,
        sort_target: SortTarget::Create.into(),
        sort_order: SortOrder::Ascend.into(),
        ..RangeRequest::default()
    }
}

/// Selects the last key of a queue that was created before a revision.
pub(super) fn predecessor(name: &[u8], revision: i64) -> RangeRequest {
    let sort_order = SortOrder::Descend.into();
    RangeRequest { sort_order, max_create_revision: revision - 1, keys_only: true, ..oldest(name) }
}

pub(super) fn delete(key: &Bytes) -> Request {
    Request::RequestDeleteRange(DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() })
}

/// With revision 0, the condition holds for a missing key.
pub(super) fn created_at(key: &Bytes, revision: i64) -> Compare {
    let target_union = Some(TargetUnion::CreateRevision(revision));
    Compare { key: key.clone(), target: CompareTarget::Create.into(), target_union, ..Compare::default() }
}

pub(super) fn modified_at(key: &Bytes, revision: i64) -> Compare {
    let target_union = Some(TargetUnion::ModRevision(revision));
    Compare { key: key.clone(), target: CompareTarget::Mod.into(), target_union, ..Compare::default() }
}
