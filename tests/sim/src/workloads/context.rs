//! What a workload gets from the run, and what it returns.
//!
//! Not here: which workloads a seed has (workloads).

use std::time::Duration;

use anyhow::{Result, ensure};
use kv_client::{Error, Keyspace};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::sleep;

use crate::clients::connect;
use crate::plan::RANGE_KEYSPACE;
use crate::world::{Phase, World};

/// How often a workload that waits checks the state of the run.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The longest pause of a process between two operations.
const PAUSE_MAX: Duration = Duration::from_millis(300);
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// After the heal, how long the cluster may take for work that the faults held up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The errors that no fault explains.
const WRONG_REASONS: [&str; 3] = ["INTERNAL", "INVALID_REQUEST", "POSITION_COLLECTED"];

/// A workload's verdict.
#[derive(Debug, Default)]
pub(crate) struct Judgement {
    /// Operations that a checker judged.
    pub(crate) operations: usize,
    pub(crate) violations: Vec<String>,
}

/// A workload's view of the run.
#[derive(Clone)]
pub(crate) struct Context {
    pub(crate) world: World,
    name: &'static str,
}

impl Context {
    pub(super) fn new(world: World, name: &'static str) -> Self {
        Self { world, name }
    }

    /// The source of randomness of one of the workload's processes.
    pub(crate) fn rng(&self, process: u64) -> StdRng {
        self.world.plan.rng(&format!("{}/{process}", self.name))
    }

    /// The range keyspace, which has retention, through a new client.
    pub(crate) fn range_keyspace(&self) -> Result<Keyspace> {
        Ok(connect(&self.world)?.keyspace(RANGE_KEYSPACE))
    }

    /// The range keyspace in half of the seeds, and the hash keyspace of the register clients in the others.
    pub(crate) fn any_keyspace(&self) -> Result<Keyspace> {
        let plan = &self.world.plan;
        let is_range = plan.draws(&format!("{}/keyspace", self.name), 0.5);
        Ok(connect(&self.world)?.keyspace(if is_range { RANGE_KEYSPACE } else { plan.keyspace() }))
    }

    /// Offers a key that is in use as the next split point of the range keyspace.
    pub(crate) fn offer_split_key(&self, keyspace: &Keyspace, key: &str) {
        if keyspace.name() == RANGE_KEYSPACE {
            self.world.state.lock().hot_key = Some(key.to_owned());
        }
    }

    /// Adds to the number of things that a checker looked at, for the seed's record.
    pub(crate) fn count(&self, checker: &'static str, count: usize) {
        self.world.state.lock().history.count_judged(checker, count);
    }

    /// The time for a history, in nanoseconds. No two calls return the same.
    pub(crate) fn now(&self) -> u64 {
        self.world.state.lock().history.now()
    }

    /// Waits until the cluster has reached a feature level.
    pub(crate) async fn await_level(&self, level: u32) {
        while self.world.feature_level() < level {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits before a retry.
    pub(crate) async fn back_off(&self) {
        sleep(RETRY_BACKOFF).await;
    }

    /// Repeats a request until it succeeds, or fails with an error that no fault explains.
    pub(crate) async fn retry<T, R: IntoFuture<Output = Result<T, Error>>>(
        &self,
        request: impl Fn() -> R,
    ) -> Result<T> {
        loop {
            match request().await {
                Ok(response) => return Ok(response),
                Err(error) => tolerate(error)?,
            }
            self.back_off().await;
        }
    }

    /// Waits for work that faults may hold up. Returns `None` if the healed cluster does not complete it in time.
    pub(crate) async fn eventually<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let deadline = async {
            self.healed().await;
            sleep(CATCH_UP_TIMEOUT).await;
        };
        tokio::select! {
            done = work => Some(done),
            () = deadline => None,
        }
    }

    /// [`Context::proceed`] after a random pause.
    pub(crate) async fn pace(&self, rng: &mut StdRng) -> bool {
        sleep(PAUSE_MAX.mul_f64(rng.random())).await;
        self.proceed().await
    }

    /// Waits while a fault needs the clients to be silent. Returns false once the load is over.
    pub(crate) async fn proceed(&self) -> bool {
        loop {
            let (phase, is_paused) = {
                let state = self.world.state.lock();
                (state.phase, state.silent || state.only_reads)
            };
            if phase != Phase::Load || !is_paused {
                return phase == Phase::Load;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until all faults have ended and the cluster has served again. A request may still time out afterwards.
    pub(crate) async fn healed(&self) {
        while self.world.state.lock().phase != Phase::Healed {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Fails if no fault can explain a request's error.
pub(crate) fn tolerate(error: Error) -> Result<()> {
    tracing::info!(%error, "a request failed");
    let is_wrong = matches!(&error, Error::Service { error, .. } if WRONG_REASONS.contains(&error.reason()));
    ensure!(!is_wrong && !matches!(error, Error::Usage { .. }), "a request failed: {error}");
    Ok(())
}
