//! A minimal client of the etcd v3 API, on a real or a simulated connection to one node.
//!
//! Invariants: each call sends its request once. Calls have no timeout of their own, so the caller sets one.
//!
//! Not here: the workload that checks the API's guarantees (`registry::etcd`).

use std::marker::PhantomData;

use anyhow::Result;
use bytes::Bytes;
use futures::channel::mpsc;
use futures::{SinkExt as _, StreamExt as _};
use kv_net::dial::{Settings, dial};
use kv_net::tls::connector::Connector;
use kv_proto::codec::BytesCodec;
use kv_proto::encoded::{decode, encode};
pub use kv_proto::pb::etcd::etcdserverpb as pb;
pub use kv_proto::pb::etcd::mvccpb::{Event, KeyValue};
pub use kv_proto::pb::etcd::{v3electionpb as election, v3lockpb as lock};
use prost::Message;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Extensions, Request, Status, Streaming};

/// The most requests of a stream that wait to be sent.
const QUEUED_REQUESTS_MAX: usize = 16;

/// The request of a unary method.
pub trait UnaryRequest: Message {
    /// The method's gRPC path.
    const PATH: &'static str;
    /// The method's response.
    type Response: Message + Default;
}

macro_rules! unary_requests {
    ($module:ident $package:literal: $($path:literal $request:ident $response:ident;)+) => {$(
        impl UnaryRequest for $module::$request {
            const PATH: &'static str = concat!("/", $package, ".", $path);
            type Response = $module::$response;
        }
    )+};
}

unary_requests! {
    pb "etcdserverpb":
    "KV/Range" RangeRequest RangeResponse;
    "KV/Put" PutRequest PutResponse;
    "KV/DeleteRange" DeleteRangeRequest DeleteRangeResponse;
    "KV/Txn" TxnRequest TxnResponse;
    "KV/Compact" CompactionRequest CompactionResponse;
    "Lease/LeaseGrant" LeaseGrantRequest LeaseGrantResponse;
    "Lease/LeaseRevoke" LeaseRevokeRequest LeaseRevokeResponse;
    "Lease/LeaseTimeToLive" LeaseTimeToLiveRequest LeaseTimeToLiveResponse;
    "Lease/LeaseLeases" LeaseLeasesRequest LeaseLeasesResponse;
    "Cluster/MemberList" MemberListRequest MemberListResponse;
    "Maintenance/Alarm" AlarmRequest AlarmResponse;
    "Maintenance/Defragment" DefragmentRequest DefragmentResponse;
    "Maintenance/Status" StatusRequest StatusResponse;
    "Auth/Authenticate" AuthenticateRequest AuthenticateResponse;
    "Auth/AuthStatus" AuthStatusRequest AuthStatusResponse;
}

unary_requests! {
    lock "v3lockpb":
    "Lock/Lock" LockRequest LockResponse;
    "Lock/Unlock" UnlockRequest UnlockResponse;
}

unary_requests! {
    election "v3electionpb":
    "Election/Campaign" CampaignRequest CampaignResponse;
    "Election/Proclaim" ProclaimRequest ProclaimResponse;
    "Election/Leader" LeaderRequest LeaderResponse;
    "Election/Resign" ResignRequest ResignResponse;
}

/// A stream of the Watch service.
pub type WatchStream = EtcdStream<pb::WatchRequest, pb::WatchResponse>;
/// A stream of an election's leaders.
pub type ObserveStream = EtcdStream<(), election::LeaderResponse>;
/// A stream of the parts of a snapshot file.
pub type SnapshotStream = EtcdStream<(), pb::SnapshotResponse>;
/// A stream that renews leases.
pub type KeepAliveStream = EtcdStream<pb::LeaseKeepAliveRequest, pb::LeaseKeepAliveResponse>;

/// A connection to one etcd port. A call reconnects if the node has closed the connection.
#[derive(Clone, Debug)]
pub struct EtcdClient {
    channel: Channel,
    metadata: MetadataMap,
}

impl EtcdClient {
    /// Connects to `host:port`. A TLS connector may present a client certificate.
    pub async fn connect(address: &str, tls: Option<&Connector>) -> Result<Self> {
        Ok(Self::new(dial(address, Settings { tls, ..Settings::default() }).await?))
    }

    /// Uses a connection that the caller has configured.
    #[must_use]
    pub fn new(channel: Channel) -> Self {
        Self { channel, metadata: MetadataMap::new() }
    }

    /// Adds metadata to every call, such as a `token` or `hasleader`.
    pub fn with_metadata(mut self, name: &'static str, value: &str) -> Result<Self> {
        self.metadata.insert(name, value.parse()?);
        Ok(self)
    }

    /// Calls a unary method.
    pub async fn call<R: UnaryRequest>(&self, request: R) -> Result<R::Response, Status> {
        let request = self.request(encode(&request));
        decode(self.grpc().await?.unary(request, PathAndQuery::from_static(R::PATH), BytesCodec).await?.into_inner())
    }

    /// Puts a key, and returns the new revision.
    pub async fn put(&self, key: &str, value: impl Into<Bytes>) -> Result<i64, Status> {
        let request = pb::PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() };
        Ok(revision_of(self.call(request).await?.header))
    }

    /// Reads a key linearizably.
    pub async fn get(&self, key: &str) -> Result<Option<KeyValue>, Status> {
        Ok(self.call(pb::RangeRequest { key: key.to_owned().into(), ..Default::default() }).await?.kvs.pop())
    }

    /// Opens a stream with one watch. The first response says whether the watch was created.
    pub async fn watch(&self, create: pb::WatchCreateRequest) -> Result<WatchStream, Status> {
        let first = pb::WatchRequest { request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)) };
        self.open("/etcdserverpb.Watch/Watch", encode(&first)).await.map(EtcdStream::new)
    }

    /// Opens a stream, and sends the first renewal of a lease.
    pub async fn keep_alive(&self, id: i64) -> Result<KeepAliveStream, Status> {
        let first = pb::LeaseKeepAliveRequest { id };
        self.open("/etcdserverpb.Lease/LeaseKeepAlive", encode(&first)).await.map(EtcdStream::new)
    }

    /// Follows the leader of an election.
    pub async fn observe(&self, name: &str) -> Result<ObserveStream, Status> {
        let request = election::LeaderRequest { name: name.to_owned().into() };
        let (mut requests, responses) = self.open("/v3electionpb.Election/Observe", encode(&request)).await?;
        requests.close_channel();
        Ok(EtcdStream::new((requests, responses)))
    }

    /// Starts the transfer of a snapshot file.
    pub async fn snapshot(&self) -> Result<SnapshotStream, Status> {
        let (mut requests, responses) = self.open("/etcdserverpb.Maintenance/Snapshot", Bytes::new()).await?;
        requests.close_channel();
        Ok(EtcdStream::new((requests, responses)))
    }

    /// Starts a call with its first request, because a server may send no headers before its first response.
    async fn open(&self, path: &'static str, first: Bytes) -> Result<EncodedStream, Status> {
        let (requests, later) = mpsc::channel(QUEUED_REQUESTS_MAX);
        let request = self.request(futures::stream::iter([first]).chain(later));
        let responses = self.grpc().await?.streaming(request, PathAndQuery::from_static(path), BytesCodec).await?;
        Ok((requests, responses.into_inner()))
    }

    fn request<T>(&self, body: T) -> Request<T> {
        Request::from_parts(self.metadata.clone(), Extensions::new(), body)
    }

    async fn grpc(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc = Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc)
    }
}

type EncodedStream = (mpsc::Sender<Bytes>, Streaming<Bytes>);

/// A bidirectional stream, which ends when it is dropped.
#[derive(Debug)]
pub struct EtcdStream<Sent, Received> {
    requests: mpsc::Sender<Bytes>,
    responses: Streaming<Bytes>,
    messages: PhantomData<fn(Sent) -> Received>,
}

impl<Sent: Message, Received: Message + Default> EtcdStream<Sent, Received> {
    fn new((requests, responses): EncodedStream) -> Self {
        Self { requests, responses, messages: PhantomData }
    }

    /// Sends another request.
    pub async fn send(&mut self, request: Sent) -> Result<(), Status> {
        self.requests.send(encode(&request)).await.map_err(|_| Status::unavailable("the stream has ended"))
    }

    /// Waits for the next response. The end of the stream is an error. Cancelling the wait loses no response.
    pub async fn receive(&mut self) -> Result<Received, Status> {
        decode(self.responses.message().await?.ok_or_else(|| Status::unavailable("the stream has ended"))?)
    }
}

/// Returns the revision in a response's header, or 0 if the header is missing.
#[must_use]
pub fn revision_of(header: Option<pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}
