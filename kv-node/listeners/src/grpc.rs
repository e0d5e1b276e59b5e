//! The gRPC listener, which serves all gRPC services on one port.
//!
//! Invariants: a connection that sends nothing costs only a socket, for at most [`Config::handshake_timeout`]; clients
//! beyond [`Config::connection_limit`] are rejected, so that memory stays bounded.
//!
//! Not here: request handlers (`services`); node-wide request budgets (`admission`).

pub mod http2;
mod authority;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use futures::future::BoxFuture;
use kv_node_base::config::Config;
use kv_node_base::{log, panics};
use kv_node_state::connections::port::{Port, Serving};
use kv_node_state::connections::{incoming, limits};
use kv_node_state::node::NodeShared;
use kv_node_state::observe::readiness::Readiness;
use kv_raft::metrics::CompressionMetrics;
use kv_raft::panics::{Scope, contain_future};
use kv_raft::tasks::SpawnBoxed as _;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic_health::ServingStatus;
use tonic_health::server::HealthReporter;

#[doc(hidden)] // Public for tests/fuzz.
pub use super::decompress::request as decompress_request;
use super::{Listener, compress, decompress, gate, overdue};
use crate::malformed;
use crate::partial_messages::meter_unauthenticated;
use crate::unsent::UnsentResponses;

/// Service names for health checks: the empty name, which probes use for the whole node, and the client-facing
/// services.
const HEALTH_OF: [&str; 3] = ["", "kv.v1.KvService", "kv.admin.v1.AdminService"];

/// How long streams, and then connections, may take to end once the node stops.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Creates the services of a listener, given the owner of its tasks.
pub type MakeServices = Box<dyn FnOnce(&Serving) -> Routes + Send>;

/// The long-lived streams of the services, which the listener drains at shutdown.
#[derive(Default)]
pub struct Streams {
    /// The tasks that serve the streams.
    pub tasks: TaskTracker,
    /// Tells the streams to complete their pending requests and end.
    pub stop: CancellationToken,
}

/// The running gRPC listener.
pub struct GrpcListener {
    serving: Serving,
    streams: Streams,
    health: HealthReporter,
    /// The responses that are being sent, also those of the etcd ports.
    pub unsent: UnsentResponses,
    /// All services behind the authentication middleware, for in-process calls from other protocols.
    pub routes: axum::Router,
    /// The connection limiter that all protocols share.
    pub limits: Arc<limits::ConnectionLimiter>,
}

impl GrpcListener {
    /// Starts serving on `port`. `services` returns the services to expose, and may spawn their tasks on the listener.
    pub fn start<'a>(
        port: Port,
        shared: Arc<NodeShared>,
        config: &'a Config,
        streams: Streams,
        services: MakeServices,
    ) -> BoxFuture<'a, Self> {
        Box::pin(Self::serve(port, shared, config, streams, services))
    }

    async fn serve(
        port: Port,
        shared: Arc<NodeShared>,
        config: &Config,
        streams: Streams,
        services: MakeServices,
    ) -> Self {
        let readiness = Arc::clone(&port.readiness);
        let compression = port.metrics.compression.clone();
        let (health, health_service) = tonic_health::server::health_reporter();
        let serving = Serving::default();
        let (connections, limits) = incoming(port, config, &serving);
        let routes = axum::Router::new();
        let unsent = UnsentResponses::default();
        let mut grpc = Self { serving, limits, routes, streams, health, unsent: unsent.clone() };
        shared.connection_limiter.get_or_init(|| Arc::clone(&grpc.limits)).set_clients_max(shared.connection_limit());
        let memory = shared.admission.memory().clone();
        let routes = with_reflection(services(&grpc.serving).add_service(health_service));
        grpc.serving.tasks().spawn_boxed(unsent.clone().run(memory.clone(), grpc.serving.stop().clone()));
        let routes = routes.into_axum_router();
        let with_middleware = |limits_connections| {
            let middleware = Middleware {
                shared: Arc::clone(&shared),
                unsent: unsent.clone(),
                compression: compression.clone(),
                limits_connections,
            };
            routes.clone().layer(axum::middleware::from_fn_with_state(Arc::new(middleware), serve_call))
        };
        grpc.routes = with_middleware(false);
        let routes = with_middleware(true);
        let server = http2::Http2Server::new(Routes::from(routes), config, memory);
        grpc.serving.run("the gRPC listener", SHUTDOWN_TIMEOUT, server.serve(Box::pin(connections)));
        grpc.follow(readiness).await;
        grpc
    }

    /// Keeps `grpc.health.v1` in step with `/readyz`, for the whole node and each client-facing service.
    async fn follow(&self, readiness: Arc<Readiness>) {
        let health = self.health.clone();
        let stop = self.serving.stop().clone();
        let mut said = readiness.is_ready();
        set_serving(&health, said).await;
        self.serving.tasks().spawn_boxed(async move {
            while stop.run_until_cancelled(readiness.changed()).await.is_some() {
                if said != readiness.is_ready() {
                    said = !said;
                    set_serving(&health, said).await;
                }
            }
        });
    }
}

#[tonic::async_trait]
impl Listener for GrpcListener {
    /// Sends GOAWAY. Open streams continue: requests in flight, and the Raft messages that leader transfer needs.
    async fn stop_accepting(&self) {
        set_serving(&self.health, false).await;
        self.serving.stop_accepting().cancel();
    }

    /// Closes pipelined streams once their pending requests have completed.
    async fn drain(&self) {
        self.streams.stop.cancel();
        self.streams.tasks.close();
        if tokio::time::timeout(SHUTDOWN_TIMEOUT, self.streams.tasks.wait()).await.is_err() {
            log::info!(streams = self.streams.tasks.len(), "aborting streams that did not finish in time");
        }
    }

    async fn close(&self) {
        self.serving.close().await;
    }
}

/// The state of [`serve_call`].
struct Middleware {
    shared: Arc<NodeShared>,
    unsent: UnsentResponses,
    compression: CompressionMetrics,
    /// False for in-process calls, whose own listener has applied the connection limit.
    limits_connections: bool,
}

/// Passes a call through the connection limit and the gate to its service, decompressed and within its timeout. Answers
/// INTERNAL if the gate or the service panics. Then compresses and tracks the response.
///
/// This is the only layer, because for every call, axum clones and boxes each layer with all those below it.
async fn serve_call(State(state): State<Arc<Middleware>>, mut request: Request, next: Next) -> Response {
    if state.limits_connections
        && let Err(status) = limits::check(&request)
    {
        return status.into_http();
    }
    let shared = &state.shared;
    let is_authenticated = |request: &Request| gate::is_authenticated(shared, request);
    request = meter_unauthenticated(shared.admission.memory(), request, is_authenticated);
    // Messages are decompressed when the service reads them, so never for a caller that the gate refuses.
    let budget = |request: &Request| is_authenticated(request).then(|| shared.admission.memory().clone());
    let is_compressed = match decompress::request(&mut request, budget) {
        Ok(is_compressed) => is_compressed,
        Err(status) => return status.into_http(),
    };
    let client = request.extensions().get().map_or(0, limits::Peer::client);
    let encoding = compress::negotiate(shared, &request);
    let served = pin!(async move {
        match gate::admit(shared, &mut request) {
            Ok(()) => malformed::respond(overdue::answer(request, next).await),
            Err(status) => status.into_http(),
        }
    });
    let response = contain_future(Scope::Request, served).await;
    let mut response = response.unwrap_or_else(|panicked| tonic::Status::from(panics::error(panicked)).into_http());
    if is_compressed {
        decompress::advertise(response.headers_mut());
    }
    if let Some(encoding) = encoding {
        response = compress::response(response, encoding, &state.compression);
    }
    state.unsent.watch(response, client)
}

async fn set_serving(health: &HealthReporter, serving: bool) {
    let status = if serving { ServingStatus::Serving } else { ServingStatus::NotServing };
    for service in HEALTH_OF {
        health.set_service_status(service, status).await;
    }
}

/// Adds gRPC server reflection, so that tools need no .proto files. Some, such as the official Python client, support
/// only v1alpha.
fn with_reflection(routes: Routes) -> Routes {
    let schemas = || {
        tonic_reflection::server::Builder::configure()
            .register_encoded_file_descriptor_set(kv_proto::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
    };
    match (schemas().build_v1(), schemas().build_v1alpha()) {
        (Ok(service), Ok(older)) => routes.add_service(service).add_service(older),
        (Err(error), _) | (_, Err(error)) => {
            log::warn!(%error, "cannot serve gRPC reflection");
            routes
        }
    }
}
