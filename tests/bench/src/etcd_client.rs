//! A minimal gRPC client for etcd, used as a load target with one connection per member.
//!
//! Not here: running the members (etcd).

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use kv_load::{Answer, Operation, Target};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use self::pb::kv_client::KvClient;
use self::pb::lease_client::LeaseClient;
use self::pb::maintenance_client::MaintenanceClient;
use self::pb::request_op::Request as Op;
use self::pb::watch_client::WatchClient;
use self::pb::watch_request::RequestUnion;
use self::pb::{
    LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, StatusRequest, StatusResponse, TxnRequest,
    WatchCreateRequest, WatchRequest,
};

/// kv-proto's messages, and the clients that tonic generates for them.
#[allow(missing_docs, unreachable_pub, clippy::all)]
mod pb {
    pub use kv_proto::pb::etcd::etcdserverpb::*;
    tonic::include_proto!("etcdserverpb");
}

/// Equal to the kv client's timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Long enough that no lease expires during a run.
const LEASE_SECONDS: i64 = 24 * 3600;

/// Opens a connection.
pub(crate) async fn connect(address: &str) -> Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?.connect_timeout(Duration::from_secs(2));
    endpoint.connect().await.with_context(|| format!("connecting to etcd at {address}"))
}

/// Returns a member's status.
pub(crate) async fn status(channel: Channel) -> Result<StatusResponse> {
    Ok(MaintenanceClient::new(channel).status(StatusRequest {}).await?.into_inner())
}

/// Grants a lease, which causes a commit without keys.
pub(crate) async fn grant_lease(channel: Channel) -> Result<()> {
    LeaseClient::new(channel).lease_grant(LeaseGrantRequest { ttl: LEASE_SECONDS, id: 0 }).await?;
    Ok(())
}

/// Creates watches on one stream, each for a `(key, range_end)` pair, and waits for their confirmation. Returns a
/// stream of the changed values.
pub(crate) async fn watch(
    address: &str,
    watches: Vec<(Bytes, Bytes)>,
) -> Result<BoxStream<'static, Result<Vec<Bytes>>>> {
    let mut client = WatchClient::new(connect(address).await?);
    let (requests, sent) = mpsc::channel(watches.len());
    let mut waiting = watches.len();
    for (key, range_end) in watches {
        let create = RequestUnion::CreateRequest(WatchCreateRequest { key, range_end, ..Default::default() });
        requests.try_send(WatchRequest { request_union: Some(create) })?;
    }
    let mut answers = client.watch(ReceiverStream::new(sent)).await?.into_inner();
    while waiting > 0 {
        let answer = answers.message().await?.context("the stream ended")?;
        ensure!(!answer.canceled, "etcd ended a watch: {}", answer.cancel_reason);
        waiting -= usize::from(answer.created);
    }
    // Keep the request sender alive, or the stream ends.
    let events = stream::try_unfold((answers, requests), |(mut answers, requests)| async move {
        let Some(answer) = answers.message().await? else { return Ok(None) };
        ensure!(!answer.canceled, "etcd ended a watch: {}", answer.cancel_reason);
        let values = answer.events.into_iter().filter_map(|event| Some(event.kv?.value)).collect();
        Ok(Some((values, (answers, requests))))
    });
    Ok(events.boxed())
}

/// One connection.
#[derive(Clone, Debug)]
pub(crate) struct EtcdTarget {
    client: KvClient<Channel>,
    serializable: bool,
}

impl EtcdTarget {
    /// `serializable` reads are answered from the member's own state.
    pub(crate) fn new(channel: Channel, serializable: bool) -> Self {
        Self { client: KvClient::new(channel), serializable }
    }

    async fn range(&self, key: Bytes, range_end: Bytes, limit: i64) -> Result<u64, Status> {
        let request = RangeRequest { key, range_end, limit, serializable: self.serializable, ..Default::default() };
        let answer = self.client.clone().range(within(request)).await?;
        Ok(answer.into_inner().kvs.len() as u64)
    }

    async fn put(&self, key: Bytes, value: Bytes) -> Result<Answer, Status> {
        self.client.clone().put(within(PutRequest { key, value, ..Default::default() })).await?;
        Ok(Answer::Keys(1))
    }

    /// Writes the keys in one transaction, which may name each key only once.
    async fn batch(&self, entries: Vec<(Bytes, Bytes)>) -> Result<Answer, Status> {
        let keys = entries.len() as u64;
        let entries: BTreeMap<Bytes, Bytes> = entries.into_iter().collect();
        let put =
            |(key, value)| RequestOp { request: Some(Op::RequestPut(PutRequest { key, value, ..Default::default() })) };
        let request = TxnRequest { success: entries.into_iter().map(put).collect(), ..Default::default() };
        self.client.clone().txn(within(request)).await?;
        Ok(Answer::Keys(keys))
    }
}

/// Wraps a message in a request with the timeout that all clients have.
pub(crate) fn within<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(REQUEST_TIMEOUT);
    request
}

impl Target for EtcdTarget {
    type Error = Status;

    async fn operate(&self, operation: Operation) -> Result<Answer, Status> {
        match operation {
            Operation::Get(key) => Ok(Answer::Keys(self.range(key, Bytes::new(), 0).await?)),
            Operation::Put(key, value) => self.put(key, value).await,
            Operation::ReadModifyWrite(key, value) => {
                self.range(key.clone(), Bytes::new(), 0).await?;
                self.put(key, value).await
            }
            Operation::Scan(start, limit) => {
                let limit = i64::try_from(limit).unwrap_or(i64::MAX);
                Ok(Answer::Keys(self.range(start, Bytes::from_static(b"\0"), limit).await?))
            }
            Operation::Batch(entries) => self.batch(entries).await,
            Operation::CompareAndSet(..) => Err(Status::unimplemented("compare-and-set is not compared")),
        }
    }
}
