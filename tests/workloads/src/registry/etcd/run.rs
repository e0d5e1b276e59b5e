//! The state that the processes of the etcd workload share, and their connections.

use std::time::Duration;

use anyhow::{Result, ensure};
use kv_checkers::etcd::history::{History, Operation, Outcome, Request, event_revision};
use parking_lot::Mutex;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status};

use crate::context::Context;
use crate::etcd::EtcdClient;

/// Outlasts an election, but leaves some outcomes unknown.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The codes of the errors that a fault explains. tonic reports broken connections with the last three.
const FAULT_CODES: [Code; 6] = [
    Code::Unavailable,
    Code::DeadlineExceeded,
    Code::ResourceExhausted,
    Code::Unknown,
    Code::Cancelled,
    Code::Internal,
];

/// One run of the workload.
pub(super) struct Run {
    pub(super) context: Context,
    pub(super) state: Mutex<State>,
}

/// The history, and the recent observations at which requests are aimed.
#[derive(Default)]
pub(super) struct State {
    pub(super) history: History,
    /// The highest revision in a response.
    pub(super) revision: i64,
    /// The highest acknowledged compaction.
    pub(super) compacted: i64,
    /// The lease that was granted last, which may have ended.
    pub(super) lease: i64,
    /// The revision at which the watchers of this round stop, once it is known.
    pub(super) final_revision: Option<i64>,
    extended_until: Option<Instant>,
    last_number: u32,
}

impl State {
    /// Returns the last revision that the reference watcher has received.
    pub(super) fn recorded_revision(&self) -> i64 {
        self.history.events.last().map_or(self.history.first_revision(), event_revision)
    }
}

impl Run {
    pub(super) fn new(context: Context) -> Self {
        Self { context, state: Mutex::default() }
    }

    /// Returns a new positive number, for a process, a value or a lease.
    pub(super) fn unique_number(&self) -> u32 {
        let mut state = self.state.lock();
        state.last_number += 1;
        state.last_number
    }

    /// Returns the random number generator of a new process.
    pub(super) fn rng(&self) -> StdRng {
        self.context.rng(self.unique_number().into())
    }

    /// Records a request that ends now.
    pub(super) fn record(&self, invoke: u64, request: Request, outcome: Outcome) {
        let operation = Operation { invoke, complete: self.context.now(), request, outcome };
        let mut state = self.state.lock();
        state.revision = state.revision.max(operation.revision().unwrap_or(0));
        state.history.operations.push(operation);
    }

    /// Begins another round.
    pub(super) fn extend(&self, length: Duration) {
        let mut state = self.state.lock();
        state.final_revision = None;
        state.extended_until = Some(Instant::now() + length);
    }

    /// Pauses, and returns whether the load of this round continues.
    pub(super) async fn pace(&self, rng: &mut StdRng) -> bool {
        self.context.pace(rng).await || self.state.lock().extended_until.is_some_and(|end| Instant::now() < end)
    }

    /// Makes one attempt to connect to a random node.
    pub(super) async fn connect(&self, rng: &mut StdRng) -> Option<EtcdClient> {
        let node = rng.random_range(0..self.context.addresses().len());
        let client = timeout(CONNECT_TIMEOUT, self.context.connect_etcd(node)).await.ok()?.ok()?;
        if rng.random_bool(0.5) { client.with_metadata("hasleader", "true").ok() } else { Some(client) }
    }
}

/// Fails if no fault can explain an error.
pub(super) fn tolerate(status: &Status) -> Result<()> {
    tracing::info!(%status, "an etcd request failed");
    // A node whose catalog lags may not know of the upgrade yet.
    let is_before_upgrade = status.message().contains("the cluster is at feature level");
    ensure!(is_before_upgrade || FAULT_CODES.contains(&status.code()), "a request failed: {status}");
    Ok(())
}
