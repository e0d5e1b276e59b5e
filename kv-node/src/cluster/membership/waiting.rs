//! What a node answers before it takes part in a cluster: who it is to other nodes, "not ready" and why to everything else.
//!
//! Invariants: it changes nothing; its port is free for the services of the member once [`Waiting::end`] returns.
//!
//! Not here: what a member answers (services); what nodes make of each other's answers (members).

use std::sync::Arc;
use std::time::Duration;

use kv_proto::errors::ServiceError;
use kv_proto::pb::raft::v1::peer_service_server::{PeerService, PeerServiceServer};
use kv_proto::pb::raft::v1::{
    DropTenantKeysRequest, DropTenantKeysResponse, FetchCatalogRequest, FetchCatalogResponse, FetchLoadsRequest,
    FetchLoadsResponse, FetchTenantKeysRequest, FetchTenantKeysResponse, IntroduceRequest, IntroduceResponse,
    JoinRequest, JoinResponse, KeepTenantKeysRequest, KeepTenantKeysResponse, ReplicaStepRequest, ReplicaStepResponse,
};
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use crate::config::Config;
use crate::connections::port::{Port, Serving};
use crate::connections::{incoming, places};
use crate::observe::readiness::Readiness;

/// A waiting node is let in at any moment.
const RETRY: Duration = Duration::from_millis(500);

/// Its answers take no time; only a caller that does not read them delays the end.
const END: Duration = Duration::from_secs(1);

/// Who a waiting node says it is.
pub type Introduce = dyn Fn(&IntroduceRequest) -> IntroduceResponse + Send + Sync;

/// The listener while the node waits.
pub struct Waiting(Serving);

impl Waiting {
    /// Begins to answer, at a handle of the port where the member listens later.
    #[must_use]
    pub fn start(port: Port, introduce: Box<Introduce>, config: &Config) -> Self {
        let readiness = Arc::clone(&port.readiness);
        let serving = Serving::default();
        let waits = Waits { introduce, readiness: Arc::clone(&readiness) };
        let routes = Routes::new(PeerServiceServer::new(waits))
            .into_axum_router()
            .fallback(async move || Status::from(not_ready(&readiness)).into_http::<axum::body::Body>())
            .layer(axum::middleware::from_fn(places::admit));
        let stop = serving.stop().clone();
        let server = Server::builder()
            .max_concurrent_streams(config.connection_requests_max)
            .http2_keepalive_interval(Some(config.keepalive_interval))
            .http2_keepalive_timeout(Some(config.keepalive_timeout))
            .add_routes(Routes::from(routes))
            .serve_with_incoming_shutdown(incoming(port, config, &serving).0, stop.cancelled_owned());
        serving.run("the listener of a waiting node", END, server);
        Self(serving)
    }

    /// Closes the listener and its connections.
    pub async fn end(self) {
        self.0.close().await;
    }
}

fn not_ready(readiness: &Readiness) -> ServiceError {
    let why = readiness.why_not().unwrap_or_else(|| "it is starting".to_owned());
    ServiceError::NotReady { why, retry_after: RETRY }
}

/// A node that takes part in nothing.
struct Waits {
    introduce: Box<Introduce>,
    readiness: Arc<Readiness>,
}

#[tonic::async_trait]
impl PeerService for Waits {
    async fn join(&self, _: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        Err(not_ready(&self.readiness).into())
    }

    async fn introduce(&self, request: Request<IntroduceRequest>) -> Result<Response<IntroduceResponse>, Status> {
        Ok(Response::new((self.introduce)(request.get_ref())))
    }

    async fn fetch_catalog(&self, _: Request<FetchCatalogRequest>) -> Result<Response<FetchCatalogResponse>, Status> {
        Err(not_ready(&self.readiness).into())
    }

    async fn keep_tenant_keys(
        &self,
        _: Request<KeepTenantKeysRequest>,
    ) -> Result<Response<KeepTenantKeysResponse>, Status> {
        Err(not_ready(&self.readiness).into())
    }

    async fn fetch_tenant_keys(
        &self,
        _: Request<FetchTenantKeysRequest>,
    ) -> Result<Response<FetchTenantKeysResponse>, Status> {
        Err(not_ready(&self.readiness).into())
    }

    async fn drop_tenant_keys(
        &self,
        _: Request<DropTenantKeysRequest>,
    ) -> Result<Response<DropTenantKeysResponse>, Status> {
        Err(not_ready(&self.readiness).into())
    }

    async fn fetch_loads(&self, _: Request<FetchLoadsRequest>) -> Result<Response<FetchLoadsResponse>, Status> {
        Err(not_ready(&self.readiness).into())
    }

    async fn replica_step(&self, _: Request<ReplicaStepRequest>) -> Result<Response<ReplicaStepResponse>, Status> {
        Err(not_ready(&self.readiness).into())
    }
}
