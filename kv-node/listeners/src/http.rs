//! The HTTP listener: `/metrics`, the `/livez` and `/readyz` probes, the REST API and the web console.
//!
//! Invariants: `/livez` responds whenever the event loop runs, even before the node has started; `/readyz` returns 200
//! only when every check passes.
//!
//! Not here: the checks (`observe::readiness`); REST routes and pages (kv-web); `grpc.health.v1` (`grpc`).

mod connections;
mod contain;
mod bridge;
mod exposition;
mod scrape;

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use axum::Router;
use axum::extract::{ConnectInfo, Query, Request, State};
use axum::http::header::{ACCEPT, CONNECTION, CONTENT_TYPE, VARY};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures::future::BoxFuture;
use kv_memory::Account;
use kv_net::http::OriginRefusal;
use kv_net::tls::acceptor::Acceptor;
use kv_node_base::refusals::not_ready;
use kv_node_base::time::now_ms;
use kv_node_state::connections::limits::ConnectionLimiter;
use kv_node_state::connections::port::Serving;
use kv_node_state::errors::overloaded;
use kv_node_state::node::{NodeShared, quorum};
use kv_node_state::observe::metrics::Telemetry;
use kv_node_state::observe::readiness::{Check, Readiness};
use kv_node_state::security::access::caller::Caller;
use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::Verb;
use tokio::net::TcpListener;

pub use self::bridge::Bridge;
use self::connections::{ConnectionHandle, LimitedListener};
use self::exposition::Format;
use super::grpc::GrpcListener;
use super::{Listener, gate, is_kept_out};

/// How long shutdown waits for requests in flight. A scrape takes milliseconds.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum lifetime of a connection that does not use REST or the console. Scrapers reconnect, and idle connections
/// release their permits.
const CONNECTION_LIFE: Duration = Duration::from_secs(30);

/// REST and the console. The program supplies them, so that an edit of a page does not recompile the request path.
pub trait WebService: Send + Sync {
    /// Handles a request. Its extensions are passed along with each gRPC call to the node.
    fn answer(&self, request: Request) -> BoxFuture<'_, Response>;
}

/// Creates the web service of a started node, which charges bodies to the account.
pub type WebFactory = fn(Bridge, Account) -> Box<dyn WebService>;

/// Renders an error of the listener as the web service renders its own, also while the node does not serve.
pub type ErrorRenderer = fn(ServiceError) -> Response;

/// The web service of a node that serves requests, with the limits of its connections.
struct RunningWeb {
    service: Box<dyn WebService>,
    limits: Arc<ConnectionLimiter>,
    memory: Account,
}

/// The node state behind the HTTP endpoints.
pub struct Status {
    telemetry: Arc<Telemetry>,
    readiness: Arc<Readiness>,
    node: OnceLock<Arc<NodeShared>>,
    /// Set only while the node serves requests.
    web: ArcSwapOption<RunningWeb>,
    render_error: ErrorRenderer,
}

impl Status {
    /// Creates the state of a node that has not started yet.
    #[must_use]
    pub fn new(telemetry: Arc<Telemetry>, readiness: Arc<Readiness>, render_error: ErrorRenderer) -> Self {
        Self { telemetry, readiness, node: OnceLock::new(), web: ArcSwapOption::empty(), render_error }
    }

    /// Marks the node as started, and enables REST and the console.
    pub fn started(&self, node: Arc<NodeShared>, grpc: &GrpcListener, create_web: WebFactory) {
        let bridge =
            Bridge { routes: grpc.routes.clone(), shared: Arc::clone(&node), telemetry: Arc::clone(&self.telemetry) };
        let memory = node.admission.memory().clone();
        let service = create_web(bridge, memory.clone());
        self.web.store(Some(Arc::new(RunningWeb { service, limits: Arc::clone(&grpc.limits), memory })));
        assert!(self.node.set(node).is_ok(), "a node starts once");
    }
}

/// The running HTTP listener.
pub struct Http(Serving, Arc<Status>);

impl Http {
    /// Starts serving. `connections_max` limits the connections of scrapers and probes, which are few.
    #[must_use]
    pub fn start(listener: TcpListener, status: Arc<Status>, tls: Arc<Acceptor>, connections_max: u32) -> Self {
        Self::serve(listener, tls, status, connections_max, CONNECTION_LIFE)
    }

    fn serve(
        listener: TcpListener,
        tls: Arc<Acceptor>,
        status: Arc<Status>,
        connections_max: u32,
        life: Duration,
    ) -> Self {
        let serving = Serving::default();
        let routes = Router::new()
            .route("/metrics", get(metrics))
            .route("/livez", get(async || "ok\n"))
            .route("/readyz", get(readyz))
            .fallback(web)
            .layer(axum::middleware::from_fn_with_state(status.render_error, contain::respond))
            .with_state(Arc::clone(&status));
        let listener = LimitedListener::new(listener, tls, connections_max, life);
        let routes = routes.into_make_service_with_connect_info::<ConnectionHandle>();
        let server = axum::serve(listener, routes).with_graceful_shutdown(serving.stop().clone().cancelled_owned());
        serving.run("the HTTP listener", SHUTDOWN_TIMEOUT, server.into_future());
        Self(serving, status)
    }
}

/// Probes and metrics stay available until the node has stopped.
#[tonic::async_trait]
impl Listener for Http {
    async fn drain(&self) {
        let Some(serving) = self.1.web.swap(None) else { return };
        // Every request in flight holds a reference.
        let answered = async {
            while Arc::strong_count(&serving) > 1 {
                tokio::time::sleep(SHUTDOWN_TIMEOUT / 100).await;
            }
        };
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, answered).await;
    }

    async fn close(&self) {
        self.0.close().await;
    }
}

async fn web(
    State(status): State<Arc<Status>>,
    ConnectInfo(from): ConnectInfo<ConnectionHandle>,
    mut request: Request,
) -> Response {
    // A gRPC client on the wrong port would parse a body as a message and report a confusing error.
    if request.headers().get(CONTENT_TYPE).is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
        && request.uri().path().starts_with("/kv.")
    {
        return StatusCode::NOT_FOUND.into_response();
    }
    let refuse = |error| ([(CONNECTION, "close")], (status.render_error)(error)).into_response();
    let address = from.address.ip();
    let audit_denial = |reason: String| {
        if let Some(node) = status.node.get() {
            node.audit_denial(&Caller::Anonymous, Some(address), "http", reason);
        }
    };
    let Some(serving) = status.web.load_full() else {
        return refuse(not_ready("it is starting or stopping; see /readyz for details", SHUTDOWN_TIMEOUT));
    };
    if status
        .node
        .get()
        .is_none_or(|node| is_kept_out(from.address.ip(), node.view.load().access().is_required(), &node.config))
    {
        let what = "use REST or the console of an insecure cluster: run `kvctl security enable`, or start its nodes \
             with --open-to-the-network"
            .to_owned();
        let denial = ServiceError::PermissionDenied { who: "another machine".to_owned(), what };
        audit_denial(denial.to_string());
        return refuse(denial);
    }
    let RunningWeb { service, limits, memory } = &*serving;
    let peer = from.client(limits);
    if peer.permit.is_overflow() && is_data_path(request.uri().path()) {
        return refuse(overloaded("connections_max"));
    }
    request.extensions_mut().clear();
    request.extensions_mut().insert(peer);
    request.extensions_mut().insert(from.unsent_bytes(memory));
    let mut response = service.answer(request).await;
    if let Some(OriginRefusal(reason)) = response.extensions_mut().remove::<OriginRefusal>() {
        audit_denial(reason);
    }
    response
}

/// Returns whether a path names the contents of a keyspace. All other paths are for administration.
fn is_data_path(path: &str) -> bool {
    path.strip_prefix("/v1/keyspaces/").is_some_and(|rest| rest.contains('/'))
}

/// Serves `/metrics`. Metrics reveal keyspace names and load, so in a secure cluster a remote caller needs the observe
/// permission.
async fn metrics(
    State(status): State<Arc<Status>>,
    ConnectInfo(from): ConnectInfo<ConnectionHandle>,
    headers: HeaderMap,
) -> Response {
    if let Some(node) = status.node.get()
        && !from.address.ip().is_loopback()
        && let Err(why) = may_observe(node, &headers, !from.is_secured())
    {
        let caller = gate::shown(node, &headers, !from.is_secured()).unwrap_or_default();
        node.audit_denial(&caller, Some(from.address.ip()), "metrics", why.to_string());
        let code = if matches!(why, ServiceError::PermissionDenied { .. }) {
            StatusCode::FORBIDDEN
        } else {
            StatusCode::UNAUTHORIZED
        };
        return (code, format!("{why}\n")).into_response();
    }
    let format = Format::negotiate(headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok()));
    let write = move || format.convert(scrape::text(&status.telemetry.registry, status.node.get().map(AsRef::as_ref)));
    // Use a blocking thread, because a scrape queries the storage engine and the disk.
    let Ok(text) = kv_raft::blocking::spawn_blocking(write).await else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    ([(CONTENT_TYPE, format.content_type()), (VARY, "Accept")], text).into_response()
}

fn may_observe(node: &NodeShared, headers: &HeaderMap, is_plaintext: bool) -> Result<(), ServiceError> {
    let caller = gate::shown(node, headers, is_plaintext)?;
    caller.permissions(node.view.load().access(), now_ms)?.may(Verb::Observe, "read metrics")
}

async fn readyz(State(status): State<Arc<Status>>, Query(query): Query<HashMap<String, String>>) -> Response {
    let flag = |name: &str| match query.get(name).map(String::as_str) {
        None | Some("false" | "0") => Ok(false),
        Some("true" | "1" | "") => Ok(true),
        Some(_) => Err(format!("{name} must be true or false\n")),
    };
    let (needs_quorum, needs_rejoin) = match (flag("quorum"), flag("rejoined")) {
        (Ok(quorum), Ok(rejoined)) => (quorum, rejoined),
        (Err(why), _) | (_, Err(why)) => return (StatusCode::BAD_REQUEST, why).into_response(),
    };
    let mut checks = status.readiness.report();
    checks.extend(needs_rejoin.then(|| ("rejoined", status.readiness.rejoined())));
    match status.node.get() {
        None => checks.push(("listener", Check::Failed("it does not serve requests yet".to_owned()))),
        Some(node) => checks.extend(needs_quorum.then(|| ("quorum", quorum::check(node)))),
    }
    let ready = !checks.iter().any(|(_, check)| matches!(check, Check::Failed(_)));
    let code = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, report(ready, &checks, query.contains_key("verbose"))).into_response()
}

fn report(ready: bool, checks: &[(&str, Check)], verbose: bool) -> String {
    let mut text = String::new();
    for (name, check) in checks {
        let (mark, why) = match check {
            Check::Passed => ("+", ""),
            Check::Warned(why) => ("!", why.as_str()),
            Check::Failed(why) => ("-", why.as_str()),
        };
        if verbose || mark == "-" {
            let colon = if why.is_empty() { "" } else { ": " };
            let _ = writeln!(text, "[{mark}] {name}{colon}{why}");
        }
    }
    text.push_str(if ready { "ok\n" } else { "not ready\n" });
    text
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use kv_node_base::config::Config;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

    use super::*;

    fn status() -> Arc<Status> {
        Arc::new(Status::new(Arc::default(), Arc::default(), |error| error.to_string().into_response()))
    }

    async fn ask(address: SocketAddr, path: &str) -> String {
        try_ask(address, path).await.unwrap()
    }

    async fn try_ask(address: SocketAddr, path: &str) -> std::io::Result<String> {
        let mut stream = TcpStream::connect(address).await?;
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok(answer)
    }

    #[tokio::test]
    async fn a_node_that_has_not_started_lives_but_is_not_ready() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let http = Http::start(listener, status(), Arc::default(), 8);
        assert!(ask(address, "/livez").await.starts_with("HTTP/1.1 200"));
        let ready = ask(address, "/readyz").await;
        assert!(ready.starts_with("HTTP/1.1 503") && ready.contains("[-] listener"), "{ready}");
        let metrics = ask(address, "/metrics").await;
        assert!(metrics.contains("kv_stage_seconds_bucket") && metrics.trim_end().ends_with("# EOF"), "{metrics}");
        http.close().await;
    }

    #[tokio::test]
    async fn silent_connections_do_not_block_other_clients() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let http = Http::serve(listener, Arc::default(), status(), 8, Duration::from_secs(3600));
        let mut silent = Vec::new();
        for _ in 0..12 {
            silent.push(TcpStream::connect(address).await.unwrap());
        }
        let answer = tokio::time::timeout(kv_tier::HANG_TIMEOUT, ask(address, "/livez")).await.unwrap();
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        drop(silent);
        http.close().await;
    }

    #[tokio::test]
    async fn a_silent_connection_is_closed_at_its_maximum_age() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut silent = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let http = Http::serve(listener, Arc::default(), status(), 8, Duration::from_millis(100));
        let read = tokio::time::timeout(kv_tier::HANG_TIMEOUT, silent.read(&mut [0])).await.unwrap();
        assert_eq!(read.unwrap(), 0);
        http.close().await;
    }

    #[test]
    fn a_port_opened_for_metrics_serves_no_data_to_other_hosts() {
        let (other, config) = (std::net::IpAddr::from([192, 0, 2, 1]), Config::default());
        assert!(is_kept_out(other, false, &config));
        assert!(!is_kept_out(other, true, &config) && !is_kept_out([127, 0, 0, 1].into(), false, &config));
        assert!(!is_kept_out(other, false, &Config { open_to_the_network: true, ..config }));
    }

    #[test]
    fn a_report_lists_every_check_only_when_asked() {
        let checks = [
            ("catalog", Check::Passed),
            ("disk", Check::Warned("low".to_owned())),
            ("shards", Check::Failed("no leader".to_owned())),
        ];
        assert_eq!(report(false, &checks, false), "[-] shards: no leader\nnot ready\n");
        let verbose = "[+] catalog\n[!] disk: low\n[-] shards: no leader\nnot ready\n";
        assert_eq!(report(false, &checks, true), verbose);
    }
}
