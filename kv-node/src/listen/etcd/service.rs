//! Answers the HTTP requests of an etcd port: authenticates gRPC calls for the frontend, and serves etcd's health
//! endpoints.
//!
//! Invariants: no message of an unauthenticated caller is read; of kv's own services, only gRPC health is reachable.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::extract::Request;
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderMap, StatusCode, Version};
use axum::response::{IntoResponse as _, Response};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use http_body::Frame;
use kv_etcd::{Error, Frontend, Method, VERSION};
use kv_proto::errors::ServiceError;
use kv_raft::panics::{Scope, contain_future};
use tonic::codegen::Service as _;
use tonic::{Code, Status};

use crate::connections::limits::Peer;
use crate::etcd::{EtcdCaller, ServedKeyspace};
use crate::listen::unsent::UnsentResponses;
use crate::listen::{decompress, gate, is_kept_out};
use crate::panics;
use crate::requests::validate::{GrpcTimeout, due, grpc_timeout};

const GRPC: &str = "application/grpc";

const HEALTH_METHODS: [&str; 2] = ["/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"];

const REMOTE_DENIED: &str = "this cluster is insecure, so it accepts etcd clients only from localhost: run `kvctl \
 security enable`, or start its nodes with --open-to-the-network";

const NOT_FOUND: &str = "this port serves the etcd v3 API over gRPC, and /health, /livez, /readyz and /version\n";

/// The handler of all ports of one keyspace.
pub(super) struct EtcdService {
    pub(super) keyspace: Arc<ServedKeyspace>,
    pub(super) frontend: Frontend,
    pub(super) unsent: UnsentResponses,
    /// The services of the gRPC port.
    pub(super) grpc: axum::Router,
}

impl EtcdService {
    pub(super) fn into_router(self) -> axum::Router {
        let service = Arc::new(self);
        axum::Router::new().fallback(async move |request: Request| {
            let response = contain_future(Scope::Request, Box::pin(service.respond(request))).await;
            response.unwrap_or_else(|panicked| Status::from(panics::error(panicked)).into_http())
        })
    }

    async fn respond(&self, request: Request) -> Response {
        let is_grpc =
            request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(GRPC.as_bytes()));
        if !is_grpc || request.version() != Version::HTTP_2 {
            let uri = request.uri().clone();
            return self.respond_to_probe(uri.path()).await;
        }
        if HEALTH_METHODS.contains(&request.uri().path()) {
            return self.grpc.clone().call(request).await.into_response();
        }
        let (name, result) = match Method::of_path(request.uri().path()) {
            Ok(method) => (method.name(), self.call(method, request).await),
            Err(error) => ("other", Err(error)),
        };
        self.keyspace.server.metrics().etcd.count(name, result.is_ok());
        match result {
            Ok(body) => {
                let body = axum::body::Body::new(GrpcBody(Some(body)));
                self.unsent.watch(([(CONTENT_TYPE, GRPC)], body).into_response())
            }
            Err(error) => Status::from(error).into_http(),
        }
    }

    async fn call(&self, method: Method, mut request: Request) -> Result<kv_etcd::Body, Error> {
        let caller = self.admit(method, &request);
        let caller = Arc::new(if method.is_long_lived() { caller.map_err(Error::for_stream) } else { caller }?);
        decompress::request(&mut request, |_| Some(self.keyspace.server.shared().admission.decompression().clone()))?;
        let timeout = match grpc_timeout(request.headers().get("grpc-timeout").map(|value| value.as_bytes())) {
            GrpcTimeout::Given(given) => Some(due(given)),
            GrpcTimeout::Absent | GrpcTimeout::Malformed => None,
        };
        let requires_leader = request.headers().get("hasleader").is_some_and(|value| value == "true");
        let uses_tls = request.extensions().get::<Peer>().is_some_and(|peer| peer.is_secured);
        let body = request.into_body().into_data_stream().map_err(body_error).boxed();
        self.frontend.serve(kv_etcd::Request { method, caller, timeout, requires_leader, uses_tls, body }).await
    }

    fn admit(&self, method: Method, request: &Request) -> Result<EtcdCaller, Error> {
        let shared = self.keyspace.server.shared();
        let is_secure = shared.view.load().access().is_required();
        let peer = request.extensions().get::<Peer>();
        let Some(peer) = peer.filter(|peer| !is_kept_out(peer.address.ip(), is_secure, &shared.config)) else {
            return Err(Error::Other(Code::PermissionDenied, REMOTE_DENIED.to_owned()));
        };
        if peer.permit.is_overflow() {
            return Err(Error::TooManyRequests);
        }
        let caller = gate::authenticate(shared, request, "etcd").map_err(|error| {
            let is_anonymous = matches!(error, ServiceError::Unauthenticated { .. }) && gate::is_anonymous(request);
            if is_anonymous { Error::NoUser } else { error.into() }
        })?;
        let stream = if method.is_long_lived() { shared.count_connection(&caller)? } else { None };
        Ok(EtcdCaller { keyspace: Arc::clone(&self.keyspace), caller, _stream: stream })
    }

    async fn respond_to_probe(&self, path: &str) -> Response {
        let json = [(CONTENT_TYPE, "application/json")];
        let is_healthy = matches!(path, "/health" | "/readyz")
            && self.keyspace.server.shared().readiness.is_ready()
            && self.frontend.is_healthy().await;
        let failed = StatusCode::SERVICE_UNAVAILABLE;
        match (path, is_healthy) {
            ("/livez", _) | ("/readyz", true) => "ok\n".into_response(),
            ("/readyz", false) => (failed, "the keyspace is unavailable\n").into_response(),
            ("/health", true) => (json, r#"{"health":"true","reason":""}"#).into_response(),
            ("/health", false) => {
                (failed, json, r#"{"health":"false","reason":"the keyspace is unavailable"}"#).into_response()
            }
            ("/version", _) => {
                let versions =
                    format!(r#"{{"etcdserver":"{VERSION}","etcdcluster":"{VERSION}","storage":"{VERSION}"}}"#);
                (json, versions).into_response()
            }
            _ => (StatusCode::NOT_FOUND, NOT_FOUND).into_response(),
        }
    }
}

/// Converts the error of a request's body. The budgets for partial and compressed messages fail in this way.
fn body_error(error: axum::Error) -> Error {
    let status = Status::from_error(error.into_inner());
    if status.code() == Code::ResourceExhausted { Error::TooManyRequests } else { status.into() }
}

/// The frontend's response, followed by trailers with its status. `None` after the trailers.
struct GrpcBody(Option<kv_etcd::Body>);

impl http_body::Body for GrpcBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let Some(body) = &mut self.0 else { return Poll::Ready(None) };
        let status = match ready!(body.poll_next_unpin(context)) {
            Some(Ok(piece)) => return Poll::Ready(Some(Ok(Frame::data(piece)))),
            Some(Err(error)) => error.into(),
            None => Status::ok(""),
        };
        self.0 = None;
        let mut trailers = HeaderMap::new();
        // Trailers without a status are an error for the client too.
        let _ = status.add_header(&mut trailers);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }
}
