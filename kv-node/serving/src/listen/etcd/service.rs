//! Answers the HTTP requests of an etcd port: authenticates gRPC calls for the frontend, and passes other requests
//! to the JSON gateway and the probes.
//!
//! Invariants: an unauthenticated caller reaches no store; of kv's own services, only gRPC health is reachable.

use std::sync::Arc;

use axum::extract::Request;
use axum::http::Version;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use futures::{StreamExt as _, TryStreamExt as _};
use kv_etcd::gateway::is_gateway_path;
use kv_etcd::unauthenticated::refuse_watches;
use kv_etcd::{Error, HealthCheck, Method};
use kv_memory::Account;
use kv_node_base::panics;
use kv_node_listeners::decompress;
use kv_node_listeners::streaming::GrpcBody;
use kv_node_listeners::unsent::UnsentResponses;
use kv_node_state::connections::limits::Peer;
use kv_node_state::timeouts::{GrpcTimeout, due, grpc_timeout};
use kv_raft::panics::{Scope, contain_future};
use tokio_util::sync::CancellationToken;
use tonic::codegen::Service as _;
use tonic::{Code, Status};

use super::gateway::{CallResponse, Gateway};
use super::stores::Stores;
use super::{auth, probes};
use crate::etcd::EtcdCaller;
use crate::serve::Server;

const GRPC: &str = "application/grpc";

const HEALTH_METHODS: [&str; 2] = ["/grpc.health.v1.Health/Check", "/grpc.health.v1.Health/Watch"];

/// The handler of one port.
pub(super) struct EtcdService {
    pub(super) server: Server,
    pub(super) stores: Arc<Stores>,
    pub(super) unsent: UnsentResponses,
    /// The services of the gRPC port.
    pub(super) grpc: axum::Router,
    pub(super) stop: CancellationToken,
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
        if is_gateway_path(request.uri().path()) {
            let gateway = Gateway {
                server: &self.server,
                unsent: &self.unsent,
                call: Box::new(move |method, request| Box::pin(self.call(method, request))),
            };
            return Box::pin(gateway.respond(request)).await;
        }
        let is_grpc =
            request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(GRPC.as_bytes()));
        if !is_grpc || request.version() != Version::HTTP_2 {
            let uri = request.uri().clone();
            return Box::pin(probes::respond(&self.stores, uri)).await;
        }
        if HEALTH_METHODS.contains(&request.uri().path()) {
            return self.grpc.clone().call(request).await.into_response();
        }
        let client = request.extensions().get().map_or(0, Peer::client);
        let (name, result) = match Method::of_path(request.uri().path()) {
            Ok(method) => (method.name(), self.call(method, request).await),
            Err(error) => ("other", Err(error)),
        };
        self.server.metrics().etcd.count(name, result.is_ok());
        match result {
            Ok(CallResponse { body, .. }) => {
                let body = axum::body::Body::new(GrpcBody::new(body));
                self.unsent.watch(([(CONTENT_TYPE, GRPC)], body).into_response(), client)
            }
            Err(error) => Status::from(error).into_http(),
        }
    }

    async fn call(&self, method: Method, request: Request) -> Result<CallResponse, Error> {
        self.serve(method, request).await.map_err(|error| method.report(error))
    }

    async fn serve(&self, method: Method, request: Request) -> Result<CallResponse, Error> {
        let shared = self.server.shared();
        let peer = auth::admit_peer(shared, &request)?;
        let requires_leader = request.headers().get("hasleader").is_some_and(|value| value == "true");
        if requires_leader && method.is_public() {
            self.require_leader().await?;
        }
        if method == Method::AuthStatus && auth::token(request.headers()).is_some() {
            auth::identify(shared, peer, request.headers())?;
        }
        if method.is_public() {
            let body = Box::pin(self.serve_public(method, peer.clone(), request)).await?;
            return Ok(CallResponse { body, store: None });
        }
        let caller = auth::identify(shared, peer, request.headers());
        if requires_leader && caller.is_err() {
            self.require_leader().await?;
        }
        let caller = match caller {
            Err(error @ (Error::InvalidToken | Error::NoUser)) if method == Method::Watch => {
                let body = refuse_watches(messages(request, None)?, auth::header(shared), error, &self.stop);
                return Ok(CallResponse { body, store: None });
            }
            caller => caller?,
        };
        let store = self.stores.of(&caller);
        let stream = if method.may_block() { shared.count_connection(&caller)? } else { None };
        let address = peer.address.ip();
        let caller = Arc::new(EtcdCaller {
            keyspace: Arc::clone(&store.keyspace),
            caller,
            address,
            is_audited: true.into(),
            _stream: stream,
        });
        let timeout = match grpc_timeout(request.headers().get("grpc-timeout").map(|value| value.as_bytes())) {
            // Go's client would repeat a wait that ends before its deadline.
            GrpcTimeout::Given(given) if method.may_block() => Some(given),
            GrpcTimeout::Given(given) => Some(due(given)),
            GrpcTimeout::Absent | GrpcTimeout::Malformed => None,
        };
        let uses_tls = peer.is_secured;
        let client = peer.client();
        let body = messages(request, Some(shared.admission.memory()))?;
        let request = kv_etcd::Request { method, caller, client, timeout, requires_leader, uses_tls, body };
        let body = store.frontend.serve(request).await?;
        Ok(CallResponse { body, store: Some(store) })
    }

    /// Authenticate ignores any token, because clients send their expired one when they ask for the next.
    async fn serve_public(&self, method: Method, peer: Peer, request: Request) -> Result<kv_etcd::Body, Error> {
        let body = messages(request, None)?;
        if method == Method::Authenticate {
            auth::authenticate(self.server.shared(), self.grpc.clone(), peer, body).await
        } else {
            auth::status(self.server.shared(), body).await
        }
    }

    /// Applies the metadata `hasleader` to a call that reaches no frontend.
    async fn require_leader(&self) -> Result<(), Error> {
        let result = Box::pin(self.stores.check(HealthCheck::Leader)).await;
        if result == Err(Error::NoLeader) { result } else { Ok(()) }
    }
}

/// Returns the uncompressed body of a call. An unauthenticated caller has no memory for decompression.
fn messages(mut request: Request, memory: Option<&Account>) -> Result<kv_etcd::Body, Error> {
    decompress::request(&mut request, |_| memory.cloned())?;
    Ok(request.into_body().into_data_stream().map_err(body_error).boxed())
}

/// Converts the error of a request's body. The budgets for partial and compressed messages fail in this way.
fn body_error(error: axum::Error) -> Error {
    let status = Status::from_error(error.into_inner());
    if status.code() == Code::ResourceExhausted { Error::TooManyRequests } else { status.into() }
}
