//! `kv.v1.KvService`: the gRPC handlers for reads, writes, scans, pipelines and watches.
//!
//! Not here: request logic (`serve`, `watch`).

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::StreamExt as _;
use kv_memory::Charge;
use kv_node_base::panics;
use kv_node_base::time::now_ms;
use kv_node_listeners::receipts::Receipts;
use kv_node_listeners::streaming::{self, Messages};
use kv_node_state::security::access::caller::{Caller, CallerPermissions};
use kv_node_state::timeouts::GrpcTimeout;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::v1::kv_service_server::{KvService, KvServiceServer};
use kv_proto::pb::v1::pipeline_call::Request as Call;
use kv_proto::pb::v1::pipeline_reply::Response as Reply;
use kv_proto::pb::v1::{
    BatchGetRequest, BatchGetResponse, BatchWriteRequest, BatchWriteResponse, CompareAndSetRequest,
    CompareAndSetResponse, DeleteRangeRequest, DeleteRangeResponse, DeleteRequest, DeleteResponse, GetRequest,
    GetResponse, IncrementRequest, IncrementResponse, ListRoutesRequest, ListRoutesResponse, PipelineRequest,
    PipelineResponse, PutRequest, PutResponse, ReleaseSnapshotRequest, ReleaseSnapshotResponse, ScanRequest,
    ScanResponse, ScanStreamRequest, ScanStreamResponse, TakeSnapshotRequest, TakeSnapshotResponse, TraceContext,
    TransactRequest, TransactResponse, WatchRequest, WatchResponse,
};
use kv_raft::panics::{Scope, contain_future};
use kv_raft::replica::{ProposeResult, ProposeResults};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::server::NamedService;
use tonic::{Request, Response, Status, Streaming};

use super::pipeline::{self, MESSAGES_UNSENT, ReplyStream, Serve, StreamLimits};
use crate::requests::{self, Origin, validate};
use crate::serve::{PendingCall, RequestFuture, Requester, Served, Server, Write};
use crate::watch::{self, Feeds};

/// The response header of a `Pipeline` stream that identifies the user whose sessions its writes belong to; 0 without a
/// user.
const USER_ID: &str = "kv-user-id";

/// The implementation of `KvService`.
pub struct KvApi {
    server: Server,
    limits: StreamLimits,
    feeds: Arc<Feeds>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl KvApi {
    /// Streams run on `tasks` and end soon after `stop`.
    #[must_use]
    pub fn new(server: Server, tasks: TaskTracker, stop: CancellationToken) -> Self {
        let config = &server.shared().config;
        let limits = StreamLimits {
            calls: usize::try_from(config.stream_calls_max).unwrap_or(usize::MAX),
            bytes: config.stream_bytes_max,
        };
        let feeds = Feeds::new(Arc::clone(server.shared()), Arc::clone(server.metrics()), tasks.clone(), stop.clone());
        Self { server, limits, feeds, tasks, stop }
    }

    /// Returns the change feeds that serve this node's watches.
    #[must_use]
    pub fn feeds(&self) -> &Arc<Feeds> {
        &self.feeds
    }
}

fn grpc_timeout<T>(request: &Request<T>) -> GrpcTimeout {
    validate::grpc_timeout(request.metadata().get("grpc-timeout").map(|value| value.as_encoded_bytes()))
}

/// Unwraps a request, copying its W3C `traceparent` into its header.
fn traced(request: Request<Call>) -> Call {
    let (metadata, _, mut call) = request.into_parts();
    if let Some(trace) =
        metadata.get("traceparent").and_then(|text| TraceContext::from_traceparent(text.to_str().ok()?))
    {
        requests::header_mut(&mut call).trace = Some(Box::new(trace));
    }
    call
}

/// Returns the error for a response that does not match its request's kind.
fn mismatched() -> Status {
    ServiceError::Internal { why: "the response does not match the request kind".to_owned(), outcome: Outcome::Unknown }
        .into()
}

macro_rules! answer {
    ($api:ident, $request:ident, $kind:ident) => {{
        let grpc = grpc_timeout(&$request);
        let requester = Requester::of_grpc($request.extensions());
        match $api.server.call(&requester, traced($request.map(Call::$kind)), grpc).await? {
            (Reply::$kind(response), charge) => {
                let mut response = Response::new(response);
                // `unsent` releases the charge once the response is sent.
                response.extensions_mut().insert(Arc::new(charge));
                Ok(response)
            }
            _ => Err(mismatched()),
        }
    }};
}

#[tonic::async_trait]
impl KvService for KvApi {
    type ScanStreamStream = Messages<ScanStreamResponse>;
    type PipelineStream = Messages<PipelineResponse>;
    type WatchStream = Messages<WatchResponse>;

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        answer!(self, request, Get)
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        answer!(self, request, Put)
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        answer!(self, request, Delete)
    }

    async fn delete_range(
        &self,
        request: Request<DeleteRangeRequest>,
    ) -> Result<Response<DeleteRangeResponse>, Status> {
        answer!(self, request, DeleteRange)
    }

    async fn increment(&self, request: Request<IncrementRequest>) -> Result<Response<IncrementResponse>, Status> {
        answer!(self, request, Increment)
    }

    async fn compare_and_set(
        &self,
        request: Request<CompareAndSetRequest>,
    ) -> Result<Response<CompareAndSetResponse>, Status> {
        answer!(self, request, CompareAndSet)
    }

    async fn batch_get(&self, request: Request<BatchGetRequest>) -> Result<Response<BatchGetResponse>, Status> {
        answer!(self, request, BatchGet)
    }

    async fn batch_write(&self, request: Request<BatchWriteRequest>) -> Result<Response<BatchWriteResponse>, Status> {
        answer!(self, request, BatchWrite)
    }

    async fn transact(&self, request: Request<TransactRequest>) -> Result<Response<TransactResponse>, Status> {
        answer!(self, request, Transact)
    }

    async fn take_snapshot(
        &self,
        request: Request<TakeSnapshotRequest>,
    ) -> Result<Response<TakeSnapshotResponse>, Status> {
        answer!(self, request, TakeSnapshot)
    }

    async fn release_snapshot(
        &self,
        request: Request<ReleaseSnapshotRequest>,
    ) -> Result<Response<ReleaseSnapshotResponse>, Status> {
        answer!(self, request, ReleaseSnapshot)
    }

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<ScanResponse>, Status> {
        answer!(self, request, Scan)
    }

    async fn scan_stream(
        &self,
        request: Request<ScanStreamRequest>,
    ) -> Result<Response<Self::ScanStreamStream>, Status> {
        let grpc = grpc_timeout(&request);
        let requester = Requester::of_grpc(request.extensions());
        let request = request.into_inner();
        requests::scan::check_stream(&request, self.server.shared().cluster_id(), grpc)?;
        let first = Pages {
            server: self.server.clone(),
            requester,
            scan: request.scan.unwrap_or_default(),
            left: if request.limit == 0 { u64::MAX } else { request.limit },
            grpc,
        };
        // Backpressure: a page is read only after the transport has taken the previous one.
        let pages = futures::stream::try_unfold((Some(first), None), async |(pages, taken)| {
            drop::<Option<Charge>>(taken);
            // tonic asks for a further page before it sends a small one. A read that began now would keep its turn at
            // the disk for as long as the client does not read.
            tokio::task::yield_now().await;
            match pages {
                Some(pages) => pages.next().await.map(Some),
                None => Ok(None),
            }
        });
        Ok(Response::new(Box::pin(pages.take_until(self.stop.clone().cancelled_owned()))))
    }

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        self.open_pipeline(request.map(|messages| messages.boxed()))
    }

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        self.open_watch(request.map(|messages| messages.boxed()))
    }

    async fn list_routes(&self, request: Request<ListRoutesRequest>) -> Result<Response<ListRoutesResponse>, Status> {
        let grpc = grpc_timeout(&request);
        let requester = Requester::of_grpc(request.extensions());
        Ok(Response::new(self.server.list_routes(&requester, request.get_ref(), grpc)?))
    }
}

impl KvApi {
    fn open_pipeline(
        &self,
        request: Request<Messages<PipelineRequest>>,
    ) -> Result<Response<Messages<PipelineResponse>>, Status> {
        let requester = Requester::of_grpc(request.extensions());
        let caller = &requester.caller;
        let anonymous_stream = requester
            .address
            .filter(|_| *caller == Caller::Anonymous)
            .map(|address| self.server.shared().anonymous_clients.open(address));
        let counted = self.server.shared().count_connection(caller)?;
        let user_id = match caller.permissions(self.server.shared().view.load().access(), now_ms) {
            Ok(CallerPermissions::Bound(principal)) => Some(principal.user.user_id),
            Ok(CallerPermissions::Free) => Some(0),
            Err(_) => None,
        };
        let (outbound, messages) = mpsc::channel(MESSAGES_UNSENT);
        if let Some(receipts) = request.extensions().get::<Arc<Receipts>>() {
            receipts.subscribe(&outbound);
        }
        let server = self.server.clone();
        let inbound = request.into_inner();
        let limits = self.limits;
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            let metrics = server.metrics();
            metrics.streams.inc();
            let calls = StreamCalls { server: &server, requester, answers: ProposeResults::default() };
            // Boxed, or the task of every idle client would store this future several times.
            let stream = Box::pin(pipeline::run(inbound, outbound.clone(), calls, limits, metrics, stop));
            if let Err(panicked) = contain_future(Scope::Request, stream).await {
                // If there is no room for the error, the end of the stream leaves the outcomes of its calls unknown
                // too.
                let _ = outbound.try_send((Err(panics::error(panicked).into()), Vec::new()));
            }
            metrics.streams.dec();
            drop((anonymous_stream, counted));
        });
        let mut response: Response<Messages<PipelineResponse>> = Response::new(Box::pin(ReplyStream::new(messages)));
        if let Some(user_id) = user_id {
            response.metadata_mut().insert(USER_ID, user_id.into());
        }
        Ok(response)
    }

    fn open_watch(
        &self,
        request: Request<Messages<WatchRequest>>,
    ) -> Result<Response<Messages<WatchResponse>>, Status> {
        let requester = Requester::of_grpc(request.extensions());
        let counted = self.server.shared().count_connection(&requester.caller)?;
        let (out, messages) = self.feeds.outbox(requester.connection.unwrap_or(0));
        let feeds = Arc::clone(&self.feeds);
        // A request that cannot be read ends the stream, and the client learns why.
        let (unreadable, failure) = mpsc::channel(1);
        let requests = request.into_inner().inspect(move |message| {
            if let Err(status) = message {
                let _ = unreadable.try_send(Err(status.clone()));
            }
        });
        self.tasks.spawn(async move {
            let _ = contain_future(Scope::Request, watch::stream::run(feeds, requester, requests, out)).await;
            drop(counted);
        });
        Ok(Response::new(Box::pin(messages.map(Ok).chain(ReceiverStream::new(failure)))))
    }
}

/// Routes the calls of `KvService`. Its two long-lived streams bypass tonic's codec, which would keep their buffers.
#[derive(Clone)]
pub struct KvRoutes {
    api: Arc<KvApi>,
    generated: KvServiceServer<KvApi>,
}

impl From<KvApi> for KvRoutes {
    fn from(api: KvApi) -> Self {
        let api = Arc::new(api);
        let generated = KvServiceServer::from_arc(Arc::clone(&api))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        Self { api, generated }
    }
}

impl NamedService for KvRoutes {
    const NAME: &'static str = KvServiceServer::<KvApi>::NAME;
}

impl Service<http::Request<Body>> for KvRoutes {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let response = match request.uri().path() {
            "/kv.v1.KvService/Pipeline" => streaming::response(self.api.open_pipeline(streaming::request(request))),
            "/kv.v1.KvService/Watch" => streaming::response(self.api.open_watch(streaming::request(request))),
            _ => return self.generated.call(request),
        };
        Box::pin(std::future::ready(Ok(response)))
    }
}

/// The calls of one pipelined stream.
struct StreamCalls<'a> {
    server: &'a Server,
    requester: Requester,
    answers: ProposeResults,
}

impl<'a> Serve for StreamCalls<'a> {
    type Resources = Charge;
    type Proposed = Write;
    type RequestFuture = RequestFuture<'a>;

    /// The steps of a transaction release locks, and so complete even if their coordinator has stopped waiting.
    fn is_cancellable(&self, request: &Call) -> bool {
        let header = requests::header(request);
        header.hops > 0
            && self.requester.origin_of(header, &self.server.shared().view.load()) == Origin::Forwarded
            && !matches!(request, Call::Participate(_))
    }

    fn begin(&self, request: Box<Call>, number: usize) -> ControlFlow<Served, PendingCall<Write, Self::RequestFuture>> {
        self.server.begin(&self.requester, request, GrpcTimeout::Absent, self.answers.slot(number))
    }

    fn poll_answers(&mut self, context: &mut Context<'_>) -> Poll<Vec<(usize, ProposeResult)>> {
        self.answers.poll_some(context)
    }

    fn answered(&self, call: Write, answer: ProposeResult) -> ControlFlow<Served, Self::RequestFuture> {
        self.server.answered(call, answer)
    }
}

/// A streamed scan between two pages.
struct Pages {
    server: Server,
    requester: Requester,
    scan: ScanRequest,
    left: u64,
    grpc: GrpcTimeout,
}

impl Pages {
    /// Reads the next page. Returns it with the state for the following page, if any, and its charge.
    async fn next(mut self) -> Result<(ScanStreamResponse, (Option<Self>, Option<Charge>)), Status> {
        let left = i32::try_from(self.left).unwrap_or(i32::MAX);
        let mut request = self.scan.clone();
        request.page_size = request.page_size.min(left);
        let (Reply::Scan(mut page), charge) = self.server.call(&self.requester, Call::Scan(request), self.grpc).await?
        else {
            return Err(mismatched());
        };
        page.count = page.count.map(|count| count.min(self.left));
        self.left = self.left.saturating_sub(page.count.unwrap_or(page.entries.len() as u64));
        self.scan.cursor = page.cursor.clone();
        let more = self.left > 0 && !page.cursor.is_empty();
        Ok((ScanStreamResponse { page: Some(page) }, (more.then_some(self), Some(charge))))
    }
}
