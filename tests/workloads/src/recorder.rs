//! Records the requests of clients and their outcomes, in the formats of kv-checkers.
//!
//! Invariants: an operation's times are taken before its request is sent and after its response has arrived. All
//! histories of a run use one clock, which never returns the same time twice.
//!
//! Not here: sending requests (calls).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use kv_checkers::history::{
    ApplyStatus, Call, Fault, Header, History, Operation, Outcome, Replica, Transaction, Versioned,
};
use kv_checkers::objects::{Timed, UNKNOWN};
use parking_lot::Mutex;

/// The clock of a run's histories. In the simulation, `Instant` shows simulated time.
#[derive(Clone, Debug)]
pub struct Clock {
    started: Instant,
    latest: Arc<Mutex<u64>>,
}

impl Clock {
    /// Returns the nanoseconds since the start of the run, and at least one more than the previous call.
    #[must_use]
    pub fn now(&self) -> u64 {
        let mut latest = self.latest.lock();
        *latest = u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX).max(*latest + 1);
        *latest
    }
}

/// A history under construction, which concurrent clients share.
#[derive(Debug)]
pub struct Recorder {
    clock: Clock,
    acknowledged: AtomicUsize,
    /// Each request in flight holds a clone.
    in_flight: Arc<()>,
    next_process: AtomicU64,
    history: Mutex<History>,
}

impl Recorder {
    /// Starts the history of a run on real nodes.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self::with_source("cluster", seed)
    }

    /// Starts a history whose header names this source.
    #[must_use]
    pub fn with_source(source: &str, seed: u64) -> Self {
        let header = Header { source: source.to_owned(), seed, ..Header::default() };
        Self::start(Clock { started: Instant::now(), latest: Arc::default() }, header)
    }

    /// Starts an empty history of the same run, with the same clock.
    #[must_use]
    pub fn sibling(&self) -> Self {
        Self::start(self.clock.clone(), self.with(|history| history.header.clone()))
    }

    fn start(clock: Clock, header: Header) -> Self {
        Self {
            clock,
            acknowledged: AtomicUsize::new(0),
            in_flight: Arc::default(),
            next_process: AtomicU64::new(1),
            history: Mutex::new(History { header, ..History::default() }),
        }
    }

    /// Starts the history of a counter or a queue, with the same clock.
    #[must_use]
    pub fn object<T>(&self) -> ObjectHistory<T> {
        ObjectHistory { clock: self.clock.clone(), operations: Mutex::default() }
    }

    /// Allocates a process number.
    pub fn process(&self) -> u64 {
        self.next_process.fetch_add(1, Ordering::Relaxed)
    }

    /// See [`Clock::now`].
    #[must_use]
    pub fn now(&self) -> u64 {
        self.clock.now()
    }

    /// Runs the request that carries out `call`, and records it. If the future is dropped, the outcome stays unknown.
    pub async fn record(&self, process: u64, call: &Call, request: impl Future<Output = Outcome>) -> Outcome {
        self.record_in_shard(process, None, call, request).await
    }

    /// Like [`Self::record`], for a client that may know the shard of the call's keys.
    pub async fn record_in_shard(
        &self,
        process: u64,
        shard: Option<u64>,
        call: &Call,
        request: impl Future<Output = Outcome>,
    ) -> Outcome {
        let unanswered = Outcome::Unknown { reason: "no answer".to_owned() };
        let operation =
            Operation { process, shard, invoke: self.now(), complete: None, call: call.clone(), outcome: unanswered };
        let index = self.with(|history| {
            history.operations.push(operation);
            history.operations.len() - 1
        });
        let outcome = self.track(request).await;
        let complete = Some(self.now());
        self.with(|history| {
            if let Some(operation) = history.operations.get_mut(index) {
                operation.complete = complete;
                operation.outcome = outcome.clone();
                tracing::debug!(?operation);
            }
        });
        self.count(&outcome);
        outcome
    }

    /// Records an operation that ends now, for a client that derives the call from the response.
    pub fn add(&self, process: u64, invoke: u64, call: Call, outcome: Outcome) {
        self.count(&outcome);
        let operation = Operation { process, shard: None, invoke, complete: Some(self.now()), call, outcome };
        self.with(|history| history.operations.push(operation));
    }

    /// Runs and records a transaction. The request returns the reads and writes of its last attempt. The future must
    /// not be dropped, because its writes would be missing from the history.
    pub async fn record_transaction(&self, process: u64, request: impl Future<Output = (Attempt, Outcome)>) -> Outcome {
        let invoke = self.now();
        let (Attempt { reads, writes }, outcome) = self.track(request).await;
        let complete = Some(self.now());
        let transaction = Transaction { process, invoke, complete, reads, writes, outcome: outcome.clone() };
        self.with(|history| history.transactions.push(transaction));
        outcome
    }

    async fn track<T>(&self, request: impl Future<Output = T>) -> T {
        let _in_flight = Arc::clone(&self.in_flight);
        request.await
    }

    fn count(&self, outcome: &Outcome) {
        self.acknowledged.fetch_add(usize::from(outcome.written().is_some()), Ordering::Relaxed);
    }

    /// Records a fault or an operator's action.
    pub fn fault(&self, description: impl Into<String>) {
        let fault = Fault { at: self.now(), what: description.into() };
        self.with(|history| history.faults.push(fault));
    }

    /// Records the checksum of a replica.
    pub fn replica(&self, replica: Replica) {
        self.with(|history| history.replicas.push(replica));
    }

    /// The number of acknowledged writes so far, without transactions.
    #[must_use]
    pub fn acknowledged(&self) -> usize {
        self.acknowledged.load(Ordering::Relaxed)
    }

    /// Whether a request or a transaction has no outcome yet.
    #[must_use]
    pub fn has_requests_in_flight(&self) -> bool {
        Arc::strong_count(&self.in_flight) > 1
    }

    /// Reads or extends the history so far. The closure must not use the recorder's history again.
    pub fn with<T>(&self, access: impl FnOnce(&mut History) -> T) -> T {
        access(&mut self.history.lock())
    }

    /// Removes and returns the history. No request may be in flight.
    #[must_use]
    pub fn take(&self) -> History {
        self.with(std::mem::take)
    }
}

/// The reads and writes of one attempt of a transaction.
#[derive(Clone, Debug, Default)]
pub struct Attempt {
    /// Each key with its entry, or `None` if it did not exist.
    pub reads: Vec<(String, Option<Versioned>)>,
    /// Each key with its new value, which must be unique.
    pub writes: Vec<(String, String)>,
}

/// The history of one object, for the checkers of `kv_checkers::objects`.
#[derive(Debug)]
pub struct ObjectHistory<T> {
    clock: Clock,
    operations: Mutex<Vec<Timed<T>>>,
}

impl<T> ObjectHistory<T> {
    /// Records an operation that ends now. An operation that was certainly not applied is left out.
    pub fn add(&self, invoke: u64, apply_status: ApplyStatus, observed: T) {
        let complete = match apply_status {
            ApplyStatus::Applied => self.clock.now(),
            ApplyStatus::Unknown => UNKNOWN,
            ApplyStatus::NotApplied => return,
        };
        self.operations.lock().push(Timed { invoke, complete, observed });
    }

    /// Removes and returns the operations.
    #[must_use]
    pub fn take(&self) -> Vec<Timed<T>> {
        std::mem::take(&mut self.operations.lock())
    }
}
