//! The lifecycle of the server process: binds ports, starts the node and its background tasks, handles signals and
//! shuts down.
//!
//! Invariants:
//! - all ports are bound before the data directory is touched;
//! - after a stop signal the node accepts no connections, and serves existing ones only until it has transferred
//!   leadership;
//! - a second signal aborts the process, and the next start recovers as after a crash.
//!
//! Not here: starting and stopping storage and consensus (`node`); the shutdown order (`listen`).

pub mod full_disk;
mod ports;
pub mod recover;
pub mod ownership;
mod web;

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use bytesize::ByteSize;
use futures::future::LocalBoxFuture;
use kv_net::listen::{BindError, share};
use kv_node_admin::{backups, consumers, services, standbys, webhook};
use kv_node_base::config::Config;
use kv_node_base::open_files::OpenFiles;
use kv_node_base::panics::supervise;
use kv_node_base::version;
use kv_node_listeners::http::{Http, Status};
use kv_node_serving::listen::etcd::EtcdPorts;
use kv_node_serving::listen::grpc::{Grpc, Services};
use kv_node_serving::listen::redis::RedisPorts;
use kv_node_serving::requests;
use kv_node_serving::serve::Server;
use kv_node_state::admission::Admission;
use kv_node_state::connections::port::Port;
use kv_node_state::node::{Node, StartError, StartParts, catch_up, monitors, secret_check};
use kv_node_state::observe::metrics::Telemetry;
use kv_node_state::observe::readiness::{Check, Readiness};
use kv_node_state::security::keyring::{Keyring, KeyringError};
use kv_raft::log_store::LogMetrics;
use kv_raft::panics::{Scope, contain};
use kv_raft::tasks::SpawnBoxed as _;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::ports::Ports;

/// Why a run ended other than by a signal.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// A port cannot be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The address of a setting cannot be bound.
    #[error("{error}; to use another address, pass --{flag}")]
    Port {
        /// The setting's flag.
        flag: &'static str,
        /// The cause.
        error: BindError,
    },
    /// The node failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A secret, certificate or key file is unusable.
    #[error(transparent)]
    Keyring(#[from] KeyringError),
    /// The async runtime cannot be created.
    #[error("cannot start threads: {0}")]
    Runtime(std::io::Error),
    /// Signals cannot be received.
    #[error("cannot receive signals: {0}")]
    Signals(std::io::Error),
    /// Storage or consensus failed.
    #[error("{0}")]
    Failed(String),
    /// The shutdown did not end in time.
    #[error("the shutdown did not end within {0:?}")]
    Stuck(std::time::Duration),
}

impl RunError {
    /// Returns whether the error must be fixed in the configuration.
    #[must_use]
    pub fn is_of_config(&self) -> bool {
        matches!(
            self,
            Self::Keyring(_)
                | Self::Start(StartError::WhichCluster(_) | StartError::Open(_) | StartError::MissingSecret)
        )
    }
}

/// Stop signals within this time count as one. `timeout`, for example, signals both its child and the process group.
const DUPLICATE_SIGNAL_WINDOW: Duration = Duration::from_millis(250);

/// SIGTERM and SIGINT.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
}

impl Signals {
    pub(crate) fn new() -> Result<Self, RunError> {
        let listen = |kind| signal(kind).map_err(RunError::Signals);
        Ok(Self { terminate: listen(SignalKind::terminate())?, interrupt: listen(SignalKind::interrupt())? })
    }

    /// Waits for the next signal.
    pub(crate) async fn next(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }

    /// Waits for the second stop signal of a shutdown, ignoring duplicates of the first. If the shutdown began without
    /// a signal, the first one changes `ended`, so that the process does not restart.
    async fn second(&mut self, ended: &Cell<Ended>) {
        if ended.get() != Ended::Stopped {
            self.next().await;
            ended.set(Ended::Stopped);
        }
        let duplicates_until = tokio::time::Instant::now() + DUPLICATE_SIGNAL_WINDOW;
        while tokio::time::timeout_at(duplicates_until, self.next()).await.is_ok() {}
        self.next().await;
    }
}

/// Why a run ended without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    /// The process received a stop signal.
    Stopped,
    /// The other nodes reject this process's identity. Only a restart shows whether they accept it again.
    Refused,
}

/// Delay before a rejected process restarts. It lets peers forget the process, and prevents a tight restart loop.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Runs a node until a stop signal or a fatal error. The future is boxed here, or every binary that calls this would
/// compile it again.
pub fn run(config: Config) -> LocalBoxFuture<'static, Result<Ended, RunError>> {
    Box::pin(run_to_end(config))
}

async fn run_to_end(config: Config) -> Result<Ended, RunError> {
    let mut signals = Signals::new()?;
    let hangups = signal(SignalKind::hangup()).map_err(RunError::Signals)?;
    tracing::info!(version = version::current(), "starting");
    log_resources(&config);
    let ended = serve(config, &mut signals, hangups).await?;
    let is_stopped = ended == Ended::Refused && tokio::time::timeout(RESTART_DELAY, signals.next()).await.is_ok();
    Ok(if is_stopped { Ended::Stopped } else { ended })
}

/// Logs the effective values of the settings whose defaults depend on the machine.
fn log_resources(config: &Config) {
    let limit = config.memory_limit.as_ref();
    tracing::info!(
        memory_budget = %ByteSize(config.memory_budget()),
        automatic = config.memory_budget == 0,
        memory_limit = limit.map(|limit| ByteSize(limit.bytes).to_string()),
        limit_source = limit.and_then(|limit| limit.source.to_str()),
        worker_threads = config.worker_threads(),
        background_threads = config.background_threads(),
        connection_limit = config.connection_limit(),
        "sized memory and threads"
    );
}

/// Reloads certificates and key files at each SIGHUP.
async fn reload_on_hangup(mut hangups: Signal, keyring: Arc<Keyring>, config: Arc<Config>) {
    while hangups.recv().await.is_some() {
        match contain(Scope::Job, || keyring.reload(&config)) {
            Ok(Ok(())) => tracing::info!("SIGHUP: certificates and key files were reloaded"),
            Ok(Err(error)) => tracing::warn!(%error, "SIGHUP: the reload failed, and the previous keys stay in use"),
            Err(error) => tracing::warn!(%error, "SIGHUP: the reload failed"),
        }
    }
}

async fn serve(mut config: Config, signals: &mut Signals, hangups: Signal) -> Result<Ended, RunError> {
    let Ports { grpc, http: http_listener, redis: redis_ports, etcd: etcd_ports } = Ports::bind(&mut config).await?;
    let config = Arc::new(config);
    let (grpc_listener, early_listener) = share(grpc, config.listen)?;
    let mut telemetry = Telemetry::new(&requests::LABELS);
    let log_metrics = LogMetrics::new(&mut telemetry.registry);
    let telemetry = Arc::new(telemetry);
    let readiness = Arc::new(Readiness::default());
    let files = OpenFiles::of_process();
    if let Some(why) = files.too_few_for(config.connections_expected()) {
        tracing::warn!("{why}");
        readiness.set("files", Check::Warned(why));
    }
    let status = Arc::new(Status::new(Arc::clone(&telemetry), Arc::clone(&readiness), web::render_error));
    let admission = Arc::new(Admission::new(config.requests_max, config.memory().account()));
    let cancel = CancellationToken::new();
    let keyring = Arc::new(Keyring::open(&config)?);
    let watchers = TaskTracker::new();
    let reloads = reload_on_hangup(hangups, Arc::clone(&keyring), Arc::clone(&config));
    watchers.spawn_boxed(cancel.clone().run_until_cancelled_owned(reloads));
    let http = Http::start(http_listener, Arc::clone(&status), Arc::clone(keyring.acceptor()), files.probes);
    let port = |listener| Port {
        listener,
        metrics: Arc::clone(&telemetry.edge),
        readiness: Arc::clone(&readiness),
        tls: Arc::clone(keyring.acceptor()),
    };
    let parts = StartParts {
        config: Arc::clone(&config),
        readiness: Arc::clone(&readiness),
        raft_metrics: Arc::clone(&telemetry.raft),
        log_metrics,
        admission,
        connections: telemetry.edge.connections.clone(),
        keyring: Arc::clone(&keyring),
        administration: &services::FrontendCalls,
        early: Some(port(early_listener)),
        cancel: cancel.clone(),
    };
    let node = tokio::select! {
        started = Node::start(parts) => started?,
        () = signals.next() => {
            // Nothing was acknowledged yet, and the next start recovers from any state on disk.
            tracing::info!("stopped while starting");
            cancel.cancel();
            return Ok(Ended::Stopped);
        }
    };
    let shared = Arc::clone(node.shared());
    let serving = cancel.child_token();
    watchers.spawn_boxed(catch_up::check(Arc::clone(&shared), serving.clone()));
    watchers.spawn_boxed(secret_check::check(Arc::clone(&shared), serving.clone()));
    let server = Server::new(Arc::clone(&shared), Arc::clone(&telemetry.edge));
    let redis = RedisPorts::new(server.clone());
    let services = Services { server: server.clone(), others: redis.add_services(services::node_routes(&node)) };
    let grpc = Grpc::start(port(grpc_listener), services, &config).await;
    redis.start(&grpc, redis_ports, port);
    let etcd = EtcdPorts::start(&server, &grpc, etcd_ports, port);
    drop(server);
    status.started(Arc::clone(&shared), &grpc, web::create);
    monitors::spawn(&node, keyring, &watchers, &serving, &cancel);
    watchers.spawn_boxed(supervise("consumer monitor", Arc::clone(&shared), serving.clone(), consumers::follow));
    watchers.spawn_boxed(supervise("standby monitor", Arc::clone(&shared), serving.clone(), standbys::follow));
    watchers.spawn_boxed(supervise("alert webhook", shared, serving.clone(), webhook::follow));
    watchers.spawn_boxed(backups::follow(Arc::clone(node.shared()), serving.clone()));
    tracing::info!(listen = %config.listen, http = %config.http_listen, "serving");
    if config.is_in_memory() {
        watchers
            .spawn_boxed(serving.clone().run_until_cancelled_owned(ports::print_when_ready(Arc::clone(node.shared()))));
    }

    let ended = tokio::select! {
        why = node.failed() => {
            // Nothing may be acknowledged any more: not even a shutdown is tried.
            // Work on other threads is cancelled, because it would outlive the runtime while the node waits for disk
            // space.
            serving.cancel();
            redis.abort().await;
            return Err(RunError::Failed(why));
        }
        why = node.refused() => {
            tracing::warn!(why, "the other nodes reject this process's node identity: restarting to wait until they accept it");
            Ended::Refused
        }
        () = signals.next() => Ended::Stopped,
    };
    let ended = Cell::new(ended);
    readiness.set("node", Check::Failed("it is stopping".to_owned()));
    let stopping = async {
        serving.cancel();
        kv_node_listeners::stop(node, &[&redis, &etcd, &grpc, &http]).await;
        cancel.cancel();
        watchers.close();
        watchers.wait().await;
    };
    tokio::select! {
        stopped = tokio::time::timeout(config.shutdown_timeout, stopping) => {
            stopped.map(|()| ended.get()).map_err(|_| RunError::Stuck(config.shutdown_timeout))
        }
        () = signals.second(&ended) => {
            tracing::warn!("received a second signal: exiting immediately");
            std::process::abort();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;
    use std::task::Poll;

    use kv_tier::HANG_TIMEOUT;
    use rustix::process::{Signal, getpid, kill_process};

    use super::*;

    #[tokio::test]
    async fn a_signal_stops_a_rejected_process_that_is_about_to_restart() {
        let mut signals = Signals::new().unwrap();
        let ended = Cell::new(Ended::Refused);
        kill_process(getpid(), Signal::TERM).unwrap();
        let mut second = pin!(signals.second(&ended));
        let stopped = poll_fn(|context| {
            assert!(second.as_mut().poll(context).is_pending(), "the first signal aborted the shutdown");
            if ended.get() == Ended::Stopped { Poll::Ready(()) } else { Poll::Pending }
        });
        tokio::time::timeout(HANG_TIMEOUT, stopped).await.expect("the signal was lost");
    }
}
