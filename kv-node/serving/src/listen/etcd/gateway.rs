//! The HTTP side of etcd's JSON gateway: turns a request into a gRPC call, and its result into a response.
//!
//! Invariants: a request that a web page of another origin caused makes no call; no CORS header is sent.
//!
//! Not here: routes, JSON and the limits of a body (kv-etcd, `gateway`); authentication (`service`).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::extract::Request;
use axum::http::header::{CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, WWW_AUTHENTICATE};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri, Version};
use axum::response::{IntoResponse as _, Response};
use futures::future::BoxFuture;
use futures::stream::{self, Fuse};
use futures::{StreamExt as _, TryStreamExt as _};
use kv_etcd::gateway::{JsonResponse, error_body, http_status, route, to_json, to_protobuf};
use kv_etcd::node::Node as _;
use kv_etcd::{Error, Method};
use kv_memory::{Class, Owner};
use kv_node_base::panics;
use kv_node_listeners::unsent::UnsentResponses;
use kv_node_state::connections::limits::Peer;
use kv_node_state::timeouts::{GrpcTimeout, grpc_timeout};
use kv_raft::panics::{Scope, contain_future};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Code, Status};

use super::stores::Store;
use crate::serve::Server;

const JSON: &str = "application/json";

/// The headers that become metadata of the call, each with its name there.
const METADATA: [(&str, &str); 4] = [
    ("grpc-metadata-hasleader", "hasleader"),
    ("grpc-metadata-token", "token"),
    ("grpc-metadata-authorization", "authorization"),
    ("authorization", "authorization"),
];

/// How long an error waits for the rest of its request. A client that is still writing would lose an earlier response.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// The response of a gRPC call that has begun.
pub(super) struct CallResponse {
    pub(super) body: kv_etcd::Body,
    /// The store that is charged for the response's JSON. `None` if the call reached no store.
    pub(super) store: Option<Arc<Store>>,
}

/// Authenticates and serves a gRPC call.
type GrpcCall<'a> = dyn Fn(Method, Request) -> BoxFuture<'a, Result<CallResponse, Error>> + Send + Sync + 'a;

/// The parts of an etcd port that the gateway uses.
pub(super) struct Gateway<'a> {
    pub(super) server: &'a Server,
    pub(super) unsent: &'a UnsentResponses,
    pub(super) call: Box<GrpcCall<'a>>,
}

impl Gateway<'_> {
    pub(super) async fn respond(&self, request: Request) -> Response {
        let (head, body) = request.into_parts();
        let client = head.extensions.get().map_or(0, Peer::client);
        let is_http2 = head.version == Version::HTTP_2;
        let body = SharedBody(Arc::new(Mutex::new(body.into_data_stream().fuse())));
        let (method, result) = match self.check_head(&head) {
            Ok((method, deadline)) => {
                let served = contain_future(Scope::Request, self.serve(method, deadline, head, body.reader())).await;
                (Some(method), served.unwrap_or_else(|panicked| Err(Status::from(panics::error(panicked)).into())))
            }
            Err(error) => (None, Err(error)),
        };
        self.server.metrics().etcd.count(method.map_or("other", Method::name), result.is_ok());
        match result {
            Ok(response) if is_http2 => self.unsent.watch(response, client),
            // The registry would divide a result into several chunks. HTTP/1.1 has a write timeout instead.
            Ok(response) => response,
            Err(error) => {
                let mut response = error_response(method, &error);
                if !body.discard().await && !is_http2 {
                    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
                }
                response
            }
        }
    }

    /// Returns the method and its deadline.
    fn check_head(&self, head: &Parts) -> Result<(Method, Option<Instant>), Error> {
        #[cfg(not(feature = "sim"))]
        kv_net::http::origin::check_origin(head, &|host| kv_node_listeners::answers_to(self.server.shared(), host))
            .map_err(|why| {
                let address = Peer::ip(head.extensions.get());
                self.server.shared().audit_denial(&Default::default(), address, "etcd", why.clone());
                Error::Other(Code::PermissionDenied, why)
            })?;
        let method = route(head.method.as_str(), head.uri.path())?;
        let header = head.headers.get("grpc-timeout").map(HeaderValue::as_bytes);
        match grpc_timeout(header) {
            GrpcTimeout::Absent => Ok((method, None)),
            GrpcTimeout::Given(time) => Ok((method, Instant::now().checked_add(time).filter(|_| !time.is_zero()))),
            GrpcTimeout::Malformed => {
                let text = format!("invalid grpc-timeout: {}", header.unwrap_or_default().escape_ascii());
                Err(Error::Other(Code::InvalidArgument, text))
            }
        }
    }

    async fn serve(
        &self,
        method: Method,
        deadline: Option<Instant>,
        head: Parts,
        json: kv_etcd::Body,
    ) -> Result<Response, Error> {
        let memory = self.server.shared().admission.memory();
        let client = head.extensions.get().map_or(0, Peer::client);
        let request = grpc_request(method, head, to_protobuf(method, json, memory));
        let started = async {
            let CallResponse { body, store } = (self.call)(method, request).await?;
            let tenant = store.and_then(|store| store.keyspace.identity().ok()).map_or(0, |identity| identity.tenant);
            to_json(method, body, memory.charge(Class::Responses, Owner { tenant, client })).await
        };
        let headers = [("content-type", JSON), ("grpc-metadata-content-type", "application/grpc")];
        Ok(match until(deadline, Box::pin(started)).await? {
            JsonResponse::Whole(json) => (headers, [(CONTENT_LENGTH, json.len())], json).into_response(),
            JsonResponse::Pieces(pieces) => (headers, http_body(pieces)).into_response(),
            JsonResponse::Results(results) => (headers, result_lines(method, deadline, results)).into_response(),
        })
    }
}

fn grpc_request(method: Method, mut head: Parts, messages: kv_etcd::Body) -> Request {
    let mut metadata = HeaderMap::new();
    for (header, name) in METADATA {
        if let Some(value) = head.headers.remove(header).filter(|value| !value.is_empty()) {
            metadata.insert(name, value);
        }
    }
    head.headers = metadata;
    head.uri = Uri::from_static(method.path());
    Request::from_parts(head, http_body(messages))
}

fn http_body(pieces: kv_etcd::Body) -> Body {
    Body::from_stream(pieces.map_err(Status::from))
}

async fn until<T>(deadline: Option<Instant>, work: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let Some(deadline) = deadline else { return work.await };
    let result = if Instant::now() < deadline { timeout_at(deadline, work).await.ok() } else { None };
    result.unwrap_or_else(|| Err(Error::Other(Code::DeadlineExceeded, "context deadline exceeded".to_owned())))
}

/// Returns the body of a stream, whose last line is its error if it fails.
fn result_lines(method: Method, deadline: Option<Instant>, results: kv_etcd::Body) -> Body {
    let next = move |results: Option<kv_etcd::Body>| async move {
        let mut results = results?;
        let line = until(deadline, results.try_next()).await.transpose()?;
        Some(match line {
            Ok(line) => (line, Some(results)),
            Err(error) => (error_body(Some(method), &error), None),
        })
    };
    Body::from_stream(stream::unfold(Some(results), next).fuse().map(Ok::<_, Infallible>))
}

fn error_response(method: Option<Method>, error: &Error) -> Response {
    let status = StatusCode::from_u16(http_status(error)).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = (status, [(CONTENT_TYPE, JSON)], error_body(method, error)).into_response();
    if status == StatusCode::UNAUTHORIZED
        && let Ok(challenge) = HeaderValue::from_str(error.text())
    {
        response.headers_mut().insert(WWW_AUTHENTICATE, challenge);
    }
    response
}

/// A request body that outlives a failed call.
struct SharedBody(Arc<Mutex<Fuse<BodyDataStream>>>);

impl SharedBody {
    fn reader(&self) -> kv_etcd::Body {
        let body = Arc::clone(&self.0);
        let pieces = stream::poll_fn(move |context| body.lock().poll_next_unpin(context));
        pieces.map_err(|error| Error::Other(Code::Cancelled, format!("cannot read the request: {error}"))).boxed()
    }

    /// Discards the unread rest, and returns whether it ended in time.
    async fn discard(&self) -> bool {
        let discarded = self.reader().try_for_each(|_| std::future::ready(Ok(())));
        timeout(DISCARD_TIMEOUT, discarded).await == Ok(Ok(()))
    }
}
