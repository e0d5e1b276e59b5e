//! A temporary gRPC server for a node that has not joined its cluster yet. It identifies the node to its peers, and
//! fails all other calls with `NOT_READY` and the reason.
//!
//! Invariants: it changes no state; its port is free for the real services once [`StartupServer::end`] returns.
//!
//! Not here: the services of a member (`services`), evaluating introductions (`members`).

use std::sync::Arc;
use std::time::Duration;

use kv_node_base::config::Config;
use kv_node_base::refusals::not_ready;
use kv_proto::encoded;
use kv_proto::errors::ServiceError;
use kv_proto::pb::raft::v1::peer_service_server::PeerService;
use kv_proto::pb::raft::v1::{
    CopyAuditRequest, CopyAuditResponse, DropTenantKeysRequest, DropTenantKeysResponse, FetchAuditRequest,
    FetchAuditResponse, FetchCatalogRequest, FetchCatalogResponse, FetchLoadsRequest, FetchLoadsResponse,
    FetchStatusRequest, FetchStatusResponse, FetchTenantKeysRequest, FetchTenantKeysResponse, IntroduceRequest,
    IntroduceResponse, JoinRequest, JoinResponse, KeepTenantKeysRequest, KeepTenantKeysResponse, ReplicaStepRequest,
    ReplicaStepResponse,
};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::connections::port::{Port, Serving};
use crate::connections::{incoming, limits};
use crate::observe::readiness::Readiness;
use crate::unary::{SMALL_REQUEST_BYTES_MAX, add_service};

/// Retry hint for clients: the node may be admitted at any time.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// Shutdown timeout. Responses are immediate, so only a client that does not read them causes a delay.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Builds the node's response to an introduction.
pub type Introduce = dyn Fn(&IntroduceRequest) -> IntroduceResponse + Send + Sync;

/// The server that runs until the node has joined.
pub struct StartupServer(Serving);

impl StartupServer {
    /// Starts serving on the port that the node's real services use later.
    #[must_use]
    pub fn start(port: Port, introduce: Box<Introduce>, config: &Config) -> Self {
        let readiness = Arc::clone(&port.readiness);
        let serving = Serving::default();
        let waits = StartupPeerService { introduce, readiness: Arc::clone(&readiness) };
        let routes = add_service(Routes::default(), encoded::peer_service(waits), SMALL_REQUEST_BYTES_MAX)
            .into_axum_router()
            .fallback(async move || Status::from(not_serving(&readiness)).into_http::<axum::body::Body>())
            .layer(axum::middleware::from_fn(limits::admit));
        let stop = serving.stop().clone();
        let server = Server::builder()
            .max_concurrent_streams(config.connection_requests_max)
            .http2_keepalive_interval(Some(config.keepalive_interval))
            .http2_keepalive_timeout(Some(config.keepalive_timeout))
            .add_routes(Routes::from(routes))
            .serve_with_incoming_shutdown(incoming(port, config, &serving).0, stop.cancelled_owned());
        serving.run("the listener of a waiting node", SHUTDOWN_TIMEOUT, server);
        Self(serving)
    }

    /// Closes the listener and its connections.
    pub async fn end(self) {
        self.0.close().await;
    }
}

fn not_serving(readiness: &Readiness) -> ServiceError {
    let why = readiness.why_not().unwrap_or_else(|| "it is starting".to_owned());
    not_ready(why, RETRY_AFTER)
}

/// A peer service that supports only introductions.
struct StartupPeerService {
    introduce: Box<Introduce>,
    readiness: Arc<Readiness>,
}

#[tonic::async_trait]
impl PeerService for StartupPeerService {
    async fn join(&self, _: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        Err(not_serving(&self.readiness).into())
    }

    async fn introduce(&self, request: Request<IntroduceRequest>) -> Result<Response<IntroduceResponse>, Status> {
        Ok(Response::new((self.introduce)(request.get_ref())))
    }

    async fn fetch_catalog(&self, _: Request<FetchCatalogRequest>) -> Result<Response<FetchCatalogResponse>, Status> {
        Err(not_serving(&self.readiness).into())
    }

    async fn keep_tenant_keys(
        &self,
        _: Request<KeepTenantKeysRequest>,
    ) -> Result<Response<KeepTenantKeysResponse>, Status> {
        Err(not_serving(&self.readiness).into())
    }

    async fn fetch_tenant_keys(
        &self,
        _: Request<FetchTenantKeysRequest>,
    ) -> Result<Response<FetchTenantKeysResponse>, Status> {
        Err(not_serving(&self.readiness).into())
    }

    async fn drop_tenant_keys(
        &self,
        _: Request<DropTenantKeysRequest>,
    ) -> Result<Response<DropTenantKeysResponse>, Status> {
        Err(not_serving(&self.readiness).into())
    }

    async fn fetch_audit(&self, _: Request<FetchAuditRequest>) -> Result<Response<FetchAuditResponse>, Status> {
        Err(not_serving(&self.readiness).into())
    }

    async fn copy_audit(&self, _: Request<CopyAuditRequest>) -> Result<Response<CopyAuditResponse>, Status> {
        Err(not_serving(&self.readiness).into())
    }

    async fn fetch_loads(&self, _: Request<FetchLoadsRequest>) -> Result<Response<FetchLoadsResponse>, Status> {
        Err(not_serving(&self.readiness).into())
    }

    async fn fetch_status(&self, _: Request<FetchStatusRequest>) -> Result<Response<FetchStatusResponse>, Status> {
        Err(not_serving(&self.readiness).into())
    }

    async fn replica_step(&self, _: Request<ReplicaStepRequest>) -> Result<Response<ReplicaStepResponse>, Status> {
        Err(not_serving(&self.readiness).into())
    }
}
