//! The Lease service.
//!
//! Not here: expiry and ownership, which are those of kv's own leases (kv-node, `serve::leases`).

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use kv_memory::Charge;
use kv_proto::encoded::decode;
use kv_proto::etcd::LEASE_SECONDS_MAX;
use kv_proto::pb::etcd::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesResponse,
    LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::etcd::shard::{Lease, LeaseRequest, Refusal, Reply};

use crate::error::Error;
use crate::framing::{Body, MessageReader, frame};
use crate::node::Caller;
use crate::shard::{Shard, accepted};

/// A shorter TTL is raised to this, as with etcd's default election timeout.
const LEASE_SECONDS_MIN: i64 = 2;

/// The most renewals of one stream that run at once, and so can share a commit.
const CONCURRENT_RENEWALS_MAX: usize = 128;

pub(crate) async fn grant(
    shard: &Shard,
    caller: &dyn Caller,
    request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Error> {
    if request.ttl > LEASE_SECONDS_MAX {
        return Err(Error::LeaseTooLong);
    }
    let ttl = request.ttl.max(LEASE_SECONDS_MIN);
    let id = if request.id == 0 { rand::random_range(1..i64::MAX) } else { request.id };
    let reply = accepted(shard.call(caller, &Kind::Grant(LeaseGrantRequest { ttl, id }).into()).await?)?;
    Ok(LeaseGrantResponse { header: Some(shard.header(&reply)), id, ttl, error: String::new() })
}

pub(crate) async fn revoke(
    shard: &Shard,
    caller: &dyn Caller,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Error> {
    let reply = accepted(shard.call(caller, &Kind::Revoke(request.id).into()).await?)?;
    Ok(LeaseRevokeResponse { header: Some(shard.header(&reply)) })
}

/// Serves LeaseKeepAlive. Responses have the order of the requests. No call is in flight while the stream waits for
/// the client to read.
pub(crate) fn keep_alive(shard: Shard, caller: Arc<dyn Caller>, requests: MessageReader) -> Body {
    let renew_all = move |batch: Vec<Result<Bytes, Error>>| {
        let renew = |message: Result<Bytes, Error>| {
            let request = message.and_then(|message| Ok(decode::<LeaseKeepAliveRequest>(message)?));
            let shard = shard.clone();
            let caller = Arc::clone(&caller);
            async move {
                let id = request?.id;
                let reply = shard.call(&*caller, &Kind::Renew(id).into()).await?;
                let header = Some(shard.header(&reply));
                let ttl = lease_of(reply)?.map_or(0, |lease| lease.granted_seconds);
                Ok(frame(&LeaseKeepAliveResponse { header, id, ttl }))
            }
        };
        join_all(batch.into_iter().map(renew))
    };
    requests.batches(CONCURRENT_RENEWALS_MAX).then(renew_all).flat_map(stream::iter).boxed()
}

pub(crate) async fn time_to_live(
    shard: &Shard,
    caller: &dyn Caller,
    request: LeaseTimeToLiveRequest,
    charge: &mut Charge,
) -> Result<LeaseTimeToLiveResponse, Error> {
    let id = request.id;
    let mut keys_from = request.keys.then(Bytes::new);
    let mut keys = Vec::new();
    loop {
        // Every page is the caller's own call, because the shard checks the lease's owner and keys.
        let reply = shard.read(Some(caller), &Kind::Lease(LeaseRequest { id, keys_from }).into(), charge).await?;
        let header = Some(shard.header(&reply));
        let Some(lease) = lease_of(reply)? else {
            return Ok(LeaseTimeToLiveResponse { header, id, ttl: -1, ..LeaseTimeToLiveResponse::default() });
        };
        keys.extend(lease.keys);
        if lease.next_key.is_empty() {
            let ttl = lease.remaining_seconds;
            return Ok(LeaseTimeToLiveResponse { header, id, ttl, granted_ttl: lease.granted_seconds, keys });
        }
        keys_from = Some(lease.next_key);
    }
}

/// As in etcd, the lease that ends first comes first.
pub(crate) async fn list(
    shard: &Shard,
    caller: &dyn Caller,
    charge: &mut Charge,
) -> Result<LeaseLeasesResponse, Error> {
    let mut leases = Vec::new();
    let mut from = 0;
    loop {
        let reply = accepted(shard.read(Some(caller), &Kind::Leases(from).into(), charge).await?)?;
        let header = Some(shard.header(&reply));
        let page = reply.leases.ok_or(Error::IncompleteReply)?;
        // A leader of an earlier release sends no deadlines.
        leases.extend(page.deadlines.into_iter().chain(std::iter::repeat(0)).zip(page.ids));
        if page.next == 0 {
            leases.sort_unstable();
            let leases = leases.into_iter().map(|(_, id)| LeaseStatus { id }).collect();
            return Ok(LeaseLeasesResponse { header, leases });
        }
        from = page.next;
    }
}

/// Returns the lease in a reply, or `None` if the lease does not exist.
fn lease_of(reply: Reply) -> Result<Option<Lease>, Error> {
    if reply.refusal() == Refusal::LeaseNotFound {
        return Ok(None);
    }
    accepted(reply)?.lease.ok_or(Error::IncompleteReply).map(Some)
}
