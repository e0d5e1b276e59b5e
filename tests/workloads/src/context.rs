//! A workload's view of its run, and the judgement that the workload returns.
//!
//! Not here: the implementations of the environment (kv-tests, kv-sim).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_checkers::history::History;
use kv_checkers::verdict::Verdict;
use kv_client::{Error, Keyspace};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::sleep;
use tonic::metadata::MetadataMap;

use crate::environment::{Environment, KeyspaceKind, Phase, named_rng};
use crate::etcd::EtcdClient;
use crate::node_client::NodeClient;
use crate::recorder::Recorder;

/// How often a workload that waits checks the state of the run.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest pause of a process between two operations.
const PAUSE_MAX: Duration = Duration::from_millis(300);
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// After the heal, how long the cluster may take for work that the faults held up.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The errors that no fault explains.
const WRONG_REASONS: [&str; 3] = ["INTERNAL", "INVALID_REQUEST", "POSITION_COLLECTED"];

/// The result of a workload's checkers.
#[derive(Clone, Debug, Default)]
pub struct Judgement {
    /// The operations that a checker judged.
    pub operations: usize,
    /// The number of items that each checker examined, for the `judged` field of the run's record.
    pub checkers: BTreeMap<&'static str, usize>,
    /// Any violation fails the run.
    pub violations: Vec<String>,
    /// How many of the violations are searches that reached their limit.
    pub undecided: usize,
    /// The workload's history, if it has violations.
    pub history: Option<History>,
}

impl From<Verdict> for Judgement {
    fn from(verdict: Verdict) -> Self {
        Self {
            operations: verdict.figures.checked,
            checkers: verdict.judged.into_iter().collect(),
            violations: verdict.violations.iter().map(ToString::to_string).collect(),
            undecided: verdict.violations.iter().filter(|violation| violation.is_undecided()).count(),
            history: None,
        }
    }
}

impl Judgement {
    /// The judgement of a workload that ended with an error.
    #[must_use]
    pub fn of_error(error: anyhow::Error) -> Self {
        Self { violations: vec![format!("{error:#}")], ..Self::default() }
    }
}

/// Gives a workload clients, random numbers, the time and the stage of the run.
#[derive(Clone)]
pub struct Context {
    environment: Arc<dyn Environment>,
    name: &'static str,
}

impl Context {
    /// The context of the workload with this name.
    #[must_use]
    pub fn new(environment: Arc<dyn Environment>, name: &'static str) -> Self {
        Self { environment, name }
    }

    /// The random number generator of one of the workload's processes.
    #[must_use]
    pub fn rng(&self, process: u64) -> StdRng {
        named_rng(self.environment.seed(), &format!("{}/{process}", self.name))
    }

    /// The `host:port` of each node's gRPC listener. `kv_net` connects to real and to simulated addresses.
    #[must_use]
    pub fn addresses(&self) -> Vec<String> {
        self.environment.addresses()
    }

    /// The range keyspace, which has retention, through a new client.
    pub fn range_keyspace(&self) -> Result<Keyspace> {
        self.environment.connect(KeyspaceKind::Range)
    }

    /// The hash keyspace, through a new client.
    pub fn hash_keyspace(&self) -> Result<Keyspace> {
        self.environment.connect(KeyspaceKind::Hash)
    }

    /// The range keyspace for half of the seeds and the hash keyspace for the others, through a new client.
    pub fn any_keyspace(&self) -> Result<Keyspace> {
        let is_range = named_rng(self.environment.seed(), &format!("{}/keyspace", self.name)).random_bool(0.5);
        self.environment.connect(if is_range { KeyspaceKind::Range } else { KeyspaceKind::Hash })
    }

    /// A client of the keyspace that calls only the node at this address.
    pub fn node_client(&self, address: String, keyspace: &Keyspace) -> Result<NodeClient> {
        let mut metadata = MetadataMap::new();
        if let Some(key) = self.environment.api_key() {
            metadata.insert("authorization", format!("Bearer {key}").parse()?);
        }
        Ok(NodeClient::new(address, keyspace.name(), metadata))
    }

    /// Connects to the etcd port of the node with this index in [`Context::addresses`].
    pub async fn connect_etcd(&self, node: usize) -> Result<EtcdClient> {
        self.environment.connect_etcd(node).await
    }

    /// Suggests a key that is in use as the next split point.
    pub fn offer_split_key(&self, keyspace: &Keyspace, key: &str) {
        self.environment.offer_split_key(keyspace.name(), key);
    }

    /// The run's main recorder, from which a workload derives its own histories.
    #[must_use]
    pub fn main_recorder(&self) -> &Recorder {
        self.environment.recorder()
    }

    /// The time for a history, in nanoseconds. No two calls return the same.
    #[must_use]
    pub fn now(&self) -> u64 {
        self.main_recorder().now()
    }

    /// Returns whether the cluster has reached a feature level.
    #[must_use]
    pub fn has_level(&self, level: u32) -> bool {
        self.environment.feature_level() >= level
    }

    /// Waits until the cluster has reached a feature level.
    pub async fn await_level(&self, level: u32) {
        while !self.has_level(level) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits before a retry.
    pub async fn back_off(&self) {
        sleep(RETRY_BACKOFF).await;
    }

    /// Repeats a request until it succeeds, or fails with an error that no fault explains.
    pub async fn retry<T, R: IntoFuture<Output = Result<T, Error>>>(&self, request: impl Fn() -> R) -> Result<T> {
        loop {
            match request().await {
                Ok(response) => return Ok(response),
                Err(error) => tolerate(error)?,
            }
            self.back_off().await;
        }
    }

    /// Waits for work that faults may hold up. Returns `None` if it is not done [`CATCH_UP_TIMEOUT`] after the heal.
    pub async fn eventually<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.eventually_within(CATCH_UP_TIMEOUT, work).await
    }

    /// Like [`Context::eventually`], with another timeout.
    pub async fn eventually_within<T>(&self, timeout: Duration, work: impl Future<Output = T>) -> Option<T> {
        let deadline = async {
            self.healed().await;
            sleep(timeout).await;
        };
        tokio::select! {
            done = work => Some(done),
            () = deadline => None,
        }
    }

    /// [`Context::proceed`] after a random pause.
    pub async fn pace(&self, rng: &mut StdRng) -> bool {
        sleep(PAUSE_MAX.mul_f64(rng.random())).await;
        self.proceed().await
    }

    /// Waits while a fault needs the clients to be silent. Returns false once the load is over.
    pub async fn proceed(&self) -> bool {
        while self.environment.phase() == Phase::Load {
            if !self.environment.is_paused() {
                return true;
            }
            sleep(POLL_INTERVAL).await;
        }
        false
    }

    /// Waits until all faults have ended and the cluster has served again. A request may still time out afterwards.
    pub async fn healed(&self) {
        while self.environment.phase() != Phase::Healed {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Fails if no fault can explain a request's error.
pub fn tolerate(error: Error) -> Result<()> {
    tracing::info!(%error, "a request failed");
    let is_wrong = matches!(&error, Error::Service { error, .. } if WRONG_REASONS.contains(&error.reason()));
    ensure!(!is_wrong && !matches!(error, Error::Usage { .. }), "a request failed: {error}");
    Ok(())
}
