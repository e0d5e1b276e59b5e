//! The negative control: a gRPC proxy in front of a cluster that periodically violates the guarantees, to show that the
//! checkers catch such violations.
//!
//! Invariants: the proxy forwards all other unary requests unchanged, and counts the violations that it injects.
//!
//! Not here: the checkers (kv-checkers).

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Result;
use bytes::Bytes;
use futures::Stream;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::kv_service_client::KvServiceClient;
use kv_proto::pb::v1::kv_service_server::{KvService, KvServiceServer};
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Channel, Server};
use tonic::{Request, Response, Status, Streaming};

use crate::clients::raw;

/// The violation that the proxy injects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lie {
    /// Acknowledges a put and drops it.
    Lost,
    /// Responds to a read with the first response that it saw for that key.
    Stale,
    /// Repeats a write without its session. A compare-and-set of a counter is repeated as a second increment.
    Again,
}

/// A running proxy that injects violations.
#[derive(Debug)]
pub struct Liar {
    address: String,
    lies: Arc<AtomicUsize>,
    _tasks: JoinSet<()>,
}

impl Liar {
    /// Starts a proxy for the node at `target`, which injects the violation into one of `every` eligible requests.
    pub async fn start(target: &str, lie: Lie, every: usize) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let address = listener.local_addr()?.to_string();
        let lies = Arc::new(AtomicUsize::new(0));
        let service = Service {
            node: raw::kv(target).await?,
            lie,
            every,
            chances: AtomicUsize::new(0),
            lies: lies.clone(),
            first_responses: Mutex::default(),
        };
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            let incoming = TcpListenerStream::new(listener);
            let server = Server::builder().add_service(KvServiceServer::new(service));
            // If serving fails, the workload gets no responses and fails the test.
            let _ = server.serve_with_incoming(incoming).await;
        });
        Ok(Self { address, lies, _tasks: tasks })
    }

    /// The proxy's address.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The number of violations injected so far.
    #[must_use]
    pub fn lies(&self) -> usize {
        self.lies.load(Ordering::Relaxed)
    }
}

struct Service {
    node: KvServiceClient<Channel>,
    lie: Lie,
    every: usize,
    chances: AtomicUsize,
    lies: Arc<AtomicUsize>,
    /// The first response for each key.
    first_responses: Mutex<HashMap<Bytes, pb::GetResponse>>,
}

impl Service {
    fn lies(&self, lie: Lie) -> bool {
        let now = self.lie == lie && (self.chances.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(self.every);
        if now {
            self.lies.fetch_add(1, Ordering::Relaxed);
        }
        now
    }

    /// Repeats a write as if its session had been lost, so that the cluster cannot deduplicate it.
    async fn again(&self, request: pb::PutRequest) -> Result<(), Status> {
        let header = request.header.map(|header| pb::RequestHeader { session: None, ..header });
        self.node.clone().put(pb::PutRequest { header, ..request }).await?;
        Ok(())
    }
}

type Messages<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl KvService for Service {
    type ScanStreamStream = Messages<pb::ScanStreamResponse>;
    type PipelineStream = Messages<pb::PipelineResponse>;
    type WatchStream = futures::stream::Empty<Result<pb::WatchResponse, Status>>;

    async fn get(&self, request: Request<pb::GetRequest>) -> Result<Response<pb::GetResponse>, Status> {
        let key = request.get_ref().key.clone();
        let old = self.first_responses.lock().await.get(&key).cloned();
        if let Some(old) = old.filter(|_| self.lies(Lie::Stale)) {
            return Ok(Response::new(old));
        }
        let response = self.node.clone().get(request.into_inner()).await?;
        self.first_responses.lock().await.entry(key).or_insert_with(|| response.get_ref().clone());
        Ok(response)
    }

    async fn put(&self, request: Request<pb::PutRequest>) -> Result<Response<pb::PutResponse>, Status> {
        if self.lies(Lie::Lost) {
            return Ok(Response::new(pb::PutResponse::default()));
        }
        let request = request.into_inner();
        let response = self.node.clone().put(request.clone()).await?;
        if self.lies(Lie::Again) {
            self.again(request).await?;
        }
        Ok(response)
    }

    async fn compare_and_set(
        &self,
        request: Request<pb::CompareAndSetRequest>,
    ) -> Result<Response<pb::CompareAndSetResponse>, Status> {
        let request = request.into_inner();
        let response = self.node.clone().compare_and_set(request.clone()).await?;
        if response.get_ref().succeeded && self.lies(Lie::Again) {
            let key = request.condition.map(|condition| condition.key).unwrap_or_default();
            let value = request.new_value.unwrap_or_default();
            let count = std::str::from_utf8(&value).ok().and_then(|text| text.parse::<u64>().ok());
            let value = count.map_or(value, |count| Bytes::from((count + 1).to_string()));
            self.again(pb::PutRequest { header: request.header, key, value, ..Default::default() }).await?;
        }
        Ok(response)
    }

    async fn delete(&self, request: Request<pb::DeleteRequest>) -> Result<Response<pb::DeleteResponse>, Status> {
        self.node.clone().delete(request.into_inner()).await
    }

    async fn delete_range(
        &self,
        request: Request<pb::DeleteRangeRequest>,
    ) -> Result<Response<pb::DeleteRangeResponse>, Status> {
        self.node.clone().delete_range(request.into_inner()).await
    }

    async fn increment(
        &self,
        request: Request<pb::IncrementRequest>,
    ) -> Result<Response<pb::IncrementResponse>, Status> {
        self.node.clone().increment(request.into_inner()).await
    }

    async fn batch_get(&self, request: Request<pb::BatchGetRequest>) -> Result<Response<pb::BatchGetResponse>, Status> {
        self.node.clone().batch_get(request.into_inner()).await
    }

    async fn batch_write(
        &self,
        request: Request<pb::BatchWriteRequest>,
    ) -> Result<Response<pb::BatchWriteResponse>, Status> {
        self.node.clone().batch_write(request.into_inner()).await
    }

    async fn transact(&self, request: Request<pb::TransactRequest>) -> Result<Response<pb::TransactResponse>, Status> {
        self.node.clone().transact(request.into_inner()).await
    }

    async fn take_snapshot(
        &self,
        request: Request<pb::TakeSnapshotRequest>,
    ) -> Result<Response<pb::TakeSnapshotResponse>, Status> {
        self.node.clone().take_snapshot(request.into_inner()).await
    }

    async fn release_snapshot(
        &self,
        request: Request<pb::ReleaseSnapshotRequest>,
    ) -> Result<Response<pb::ReleaseSnapshotResponse>, Status> {
        self.node.clone().release_snapshot(request.into_inner()).await
    }

    async fn scan(&self, request: Request<pb::ScanRequest>) -> Result<Response<pb::ScanResponse>, Status> {
        self.node.clone().scan(request.into_inner()).await
    }

    async fn list_routes(
        &self,
        request: Request<pb::ListRoutesRequest>,
    ) -> Result<Response<pb::ListRoutesResponse>, Status> {
        self.node.clone().list_routes(request.into_inner()).await
    }

    async fn watch(&self, _: Request<Streaming<pb::WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        Err(Status::unimplemented("this proxy supports only unary calls"))
    }

    async fn scan_stream(&self, _: Request<pb::ScanStreamRequest>) -> Result<Response<Self::ScanStreamStream>, Status> {
        Err(Status::unimplemented("this proxy supports only unary calls"))
    }

    async fn pipeline(
        &self,
        _: Request<Streaming<pb::PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        Err(Status::unimplemented("this proxy supports only unary calls"))
    }
}
