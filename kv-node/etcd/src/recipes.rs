//! The Lock and Election services, built from transactions and watches under the caller's permissions.
//!
//! A lock or an election is a queue of keys `NAME/LEASE`, with the lease's id in hexadecimal. The key that was created
//! first owns the lock, or leads. Go's `concurrency` package uses the same keys, so the two exclude each other.

mod observer;
mod waiter;
mod client;

use std::sync::Arc;

use bytes::Bytes;
use kv_memory::Charge;
use kv_proto::encoded::decode;
use kv_proto::pb::etcd::etcdserverpb::PutRequest;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request::RequestPut;
use kv_proto::pb::etcd::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use kv_proto::pb::etcd::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

pub(crate) use self::client::RecipeClient;
use self::client::{created_at, delete, oldest};
pub(crate) use self::observer::observe;
use self::waiter::Waiter;
use crate::error::Error;
use crate::framing::frame;
use crate::method::Method;

/// Serves a unary method. Returns the encoded response.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other methods belong to other services")]
pub(crate) async fn serve(
    client: Arc<RecipeClient>,
    method: Method,
    message: Bytes,
    charge: &mut Charge,
) -> Result<Bytes, Error> {
    Ok(match method {
        Method::Lock => frame(&lock(client, decode(message)?).await?),
        Method::Unlock => frame(&unlock(&client, decode(message)?).await?),
        Method::Campaign => frame(&campaign(client, decode(message)?).await?),
        Method::Proclaim => frame(&proclaim(&client, decode(message)?).await?),
        Method::Leader => frame(&leader(&client, decode(message)?, charge).await?),
        Method::Resign => frame(&resign(&client, decode(message)?).await?),
        _ => unreachable!("{method:?} is no unary method of Lock or Election"),
    })
}

async fn lock(client: Arc<RecipeClient>, request: LockRequest) -> Result<LockResponse, Error> {
    let waiter = Waiter::new(client, request.name, request.lease, None).await?;
    let owner = waiter.acquire().await?.ok_or(Error::LockExpired)?;
    Ok(LockResponse { header: Some(owner.acquired), key: owner.key })
}

async fn unlock(client: &RecipeClient, request: UnlockRequest) -> Result<UnlockResponse, Error> {
    Ok(UnlockResponse { header: Some(client.txn(vec![], vec![delete(&request.key)], vec![]).await?.header) })
}

async fn campaign(client: Arc<RecipeClient>, request: CampaignRequest) -> Result<CampaignResponse, Error> {
    let CampaignRequest { name, lease, value } = request;
    let waiter = Waiter::new(client, name.clone(), lease, Some(value)).await?;
    let owner = waiter.acquire().await?.ok_or(Error::CampaignExpired)?;
    let leader = LeaderKey { name, key: owner.key, rev: owner.create_revision, lease: owner.lease };
    Ok(CampaignResponse { header: Some(owner.enqueued), leader: Some(leader) })
}

async fn proclaim(client: &RecipeClient, request: ProclaimRequest) -> Result<ProclaimResponse, Error> {
    let LeaderKey { key, rev, lease, .. } = request.leader.ok_or(Error::NoLeaderKey)?;
    let lease = client.lease_or_default(lease).await?;
    let put = RequestPut(PutRequest { key: key.clone(), value: request.value, lease, ..PutRequest::default() });
    let result = client.txn(vec![created_at(&key, rev)], vec![put], vec![]).await?;
    if result.succeeded { Ok(ProclaimResponse { header: Some(result.header) }) } else { Err(Error::NotElected) }
}

async fn leader(client: &RecipeClient, request: LeaderRequest, charge: &mut Charge) -> Result<LeaderResponse, Error> {
    let result = client.read(vec![oldest(&request.name)], charge).await?;
    let [leader, _] = result.found;
    Ok(LeaderResponse { header: Some(result.header), kv: Some(leader.ok_or(Error::NoCandidate)?) })
}

async fn resign(client: &RecipeClient, request: ResignRequest) -> Result<ResignResponse, Error> {
    let LeaderKey { key, rev, .. } = request.leader.ok_or(Error::NoLeaderKey)?;
    let result = client.txn(vec![created_at(&key, rev)], vec![delete(&key)], vec![]).await?;
    Ok(ResignResponse { header: Some(result.header) })
}
