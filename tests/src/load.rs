//! Loads for real clusters. This file has the simplest: counters and keys that are written once, through kv-client.
//!
//! Invariants: the number of writers, their pace and their requests are bounded; every outcome is recorded.
//!
//! Not here: the load of storms (mixed, workloads); the checkers (kv-checkers).

pub(crate) mod workloads;
pub mod mixed;
pub mod bank;
pub(crate) mod cache_reader;
pub(crate) mod lock_holders;
pub(crate) mod watchers;

pub mod data_set;
pub mod documents;
pub mod idle_clients;
pub mod stalls;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::stream::{self, StreamExt as _};
use kv_checkers::history::{Call, History, Mode, Operation, Outcome};
use kv_checkers::statistics::Statistics;
use kv_checkers::verdict;
use kv_client::Client;
use kv_workloads::recorder::Recorder;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use crate::campaign::Violations;
use crate::clients::caller::Caller;
use crate::load::stalls::Stalls;
use crate::wait;

/// The longest latency that the death of a leader may cause: detection, election and the client's retries.
const FAILOVER_LATENCY_MAX: Duration = Duration::from_secs(2);

const FINAL_READ_CONCURRENCY: usize = 64;

/// The size of a load.
#[derive(Clone, Debug)]
pub struct Load {
    /// Each writer has its own counter and its own keys.
    pub writers: usize,
    /// The minimum interval between two rounds of a writer. A round is a put, a read and an increment.
    pub pace: Duration,
    /// A writer ends after this many rounds.
    pub rounds_max: usize,
    /// The size of each value.
    pub value_bytes: usize,
    /// The keyspace of all keys.
    pub keyspace: String,
}

impl Default for Load {
    fn default() -> Self {
        Self {
            writers: kv_tier::choose(4, 12),
            pace: Duration::from_millis(20),
            // Ten minutes: a test on a slow machine must not outlive its load.
            rounds_max: 30_000,
            value_bytes: 64,
            keyspace: "default".to_owned(),
        }
    }
}

/// A running load.
#[derive(Debug)]
pub struct Running {
    client: Client,
    keyspace: String,
    recorder: Arc<Recorder>,
    stop: Arc<AtomicBool>,
    writers: JoinSet<()>,
    stalls: Stalls,
}

impl Load {
    /// Starts the writers.
    #[must_use]
    pub fn start(self, client: &Client) -> Running {
        let (recorder, stop) = (Arc::new(Recorder::new(0)), Arc::new(AtomicBool::new(false)));
        let mut writers = JoinSet::new();
        // Loads of one test do not share keys.
        static LOADS: AtomicU32 = AtomicU32::new(0);
        let name = format!("{:08x}", LOADS.fetch_add(1, Ordering::Relaxed));
        for writer in 0..self.writers {
            let writer = Writer {
                process: recorder.process(),
                caller: Caller::client(client.keyspace(&self.keyspace)),
                recorder: recorder.clone(),
                name: format!("{name}/{writer}"),
            };
            writers.spawn(writer.run(self.clone(), stop.clone()));
        }
        let (stalls, stopped) = (Stalls::default(), stop.clone());
        writers.spawn(stalls.clone().watch(recorder.clone(), move || stopped.load(Ordering::Relaxed)));
        Running { client: client.clone(), keyspace: self.keyspace, recorder, stop, writers, stalls }
    }
}

impl Running {
    /// Records a fault or an operator's action in the history.
    pub fn fault(&self, description: &str) {
        self.recorder.fault(description);
    }

    /// Waits until this many further writes are acknowledged.
    pub async fn progress(&self, writes: usize) -> Result<()> {
        let mut acknowledged = self.recorder.acknowledged();
        let goal = acknowledged + writes;
        // A slow load passes; only a stalled one fails.
        while acknowledged < goal {
            let description = format!("{} more acknowledged writes", goal - acknowledged);
            acknowledged = wait::until(&description, kv_tier::HANG_TIMEOUT, || async {
                Some(self.recorder.acknowledged()).filter(|now| *now > acknowledged).context("none was acknowledged")
            })
            .await?;
        }
        Ok(())
    }

    /// Ends the load.
    pub async fn stop(mut self) -> Result<Stopped> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.writers.join_next().await {
            ended.context("a writer of the load panicked")?;
        }
        Ok(Stopped { keyspace: self.keyspace, recorder: self.recorder })
    }

    /// Stops the load, reads all its keys, runs the checkers, and prints the figures.
    pub async fn verify(self) -> Result<Statistics> {
        let client = self.client.clone();
        self.stop().await?.verify(&client).await
    }

    /// Like [`Self::verify`], and also fails if a request failed. In the long tier no request may take longer than
    /// [`FAILOVER_LATENCY_MAX`], not counting stalls of the machine.
    pub async fn verify_unnoticed(self) -> Result<Statistics> {
        let (client, stalls) = (self.client.clone(), self.stalls.clone());
        let stopped = self.stop().await?;
        let took = |operation: &Operation| Some(stalls.ran(operation.invoke..operation.complete?));
        let slowest = stopped.recorder.with(|history| history.operations.iter().filter_map(took).max());
        let (slowest, figures) = (slowest.unwrap_or_default(), stopped.verify(&client).await?);
        ensure!(figures.not_applied + figures.unknown == 0, "requests failed: {figures}");
        ensure!(!kv_tier::is_long() || slowest <= FAILOVER_LATENCY_MAX, "a request took {slowest:?}");
        Ok(figures)
    }
}

/// A load that has stopped and is not verified yet.
#[derive(Debug)]
pub struct Stopped {
    keyspace: String,
    recorder: Arc<Recorder>,
}

impl Stopped {
    /// Reads all keys of the load through this client, runs the checkers, and prints the figures.
    pub async fn verify(self, client: &Client) -> Result<Statistics> {
        // The final reads belong to the test, so the load's figures are taken before them.
        let figures = self.recorder.with(|history| Statistics::of(history));
        let caller = Caller::client(client.keyspace(&self.keyspace));
        read_all(&caller, &self.recorder, |_| true).await?;
        let verdict = verdict::judge(&self.recorder.take());
        println!("{verdict}");
        let count = verdict.violations.len();
        if count > 0 {
            return Err(anyhow::Error::msg(Violations { count, verdict: verdict.to_string() }));
        }
        ensure!(figures.acknowledged > 0, "nothing was acknowledged: {:?}", figures.reasons);
        Ok(figures)
    }
}

/// Reads every key of the history that `is_selected` accepts. Fails if a read fails.
pub async fn read_all(caller: &Caller, recorder: &Recorder, is_selected: impl Fn(&str) -> bool) -> Result<()> {
    let mut keys = recorder.with(|history| keys(history));
    keys.retain(|key| is_selected(key));
    let process = recorder.process();
    let read = |key: String| async move {
        match caller.record(recorder, process, &Call::read(&key)).await {
            Outcome::NotApplied { reason } | Outcome::Unknown { reason } => Some(format!("reading {key}: {reason}")),
            Outcome::Written { .. } | Outcome::Refused { .. } | Outcome::Found { .. } | Outcome::Listed { .. } => None,
        }
    };
    let failed: Vec<Option<String>> =
        stream::iter(keys).map(read).buffer_unordered(FINAL_READ_CONCURRENCY).collect().await;
    let failed: Vec<String> = failed.into_iter().flatten().take(5).collect();
    ensure!(failed.is_empty(), "the final reads failed: {failed:?}");
    Ok(())
}

/// Scans the keys with this prefix. Fails if the scan fails.
pub async fn scan_all(caller: &Caller, recorder: &Recorder, prefix: &str) -> Result<()> {
    let call = Call::Scan { prefix: prefix.to_owned(), mode: Mode::Linearizable };
    let outcome = caller.record(recorder, recorder.process(), &call).await;
    ensure!(matches!(outcome, Outcome::Listed { .. }), "the final scan of {prefix} failed: {outcome:?}");
    Ok(())
}

fn keys(history: &History) -> Vec<String> {
    let keys = |operation: &Operation| {
        let one = operation.call.key().map(str::to_owned);
        let many = if let Call::WriteMany { entries } = &operation.call { entries.as_slice() } else { &[] };
        one.into_iter().chain(many.iter().map(|(key, _)| key.clone())).collect::<Vec<_>>()
    };
    let mut keys: Vec<String> = history.operations.iter().flat_map(keys).collect();
    keys.sort();
    keys.dedup();
    keys
}

struct Writer {
    process: u64,
    caller: Caller,
    recorder: Arc<Recorder>,
    name: String,
}

impl Writer {
    async fn run(self, load: Load, stop: Arc<AtomicBool>) {
        let mut pace = interval(load.pace);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for round in 0..load.rounds_max {
            if stop.load(Ordering::Relaxed) {
                break;
            }
            pace.tick().await;
            let (key, bytes) = (format!("put/{}/{round}", self.name), load.value_bytes);
            let value = format!("{:>bytes$}", format!("{key}={:016x}", rand::random::<u64>()));
            self.call(Call::Write { key, value }).await;
            self.count().await;
        }
    }

    /// Reads the counter, and increments it if the read succeeded.
    async fn count(&self) {
        let key = format!("counter/{}", self.name);
        if let Some(from) = self.call(Call::read(&key)).await.count() {
            self.call(Call::Increment { key, from }).await;
        }
    }

    async fn call(&self, call: Call) -> Outcome {
        self.caller.record(&self.recorder, self.process, &call).await
    }
}
