//! Runs the load generator's clients and measures their latency.
//!
//! In a closed loop, a client sends its next operation when the previous one completes. In an open loop, operations are
//! scheduled at a fixed rate and latency counts from the scheduled time, which avoids coordinated omission. In both,
//! each client has at most one operation in flight.
//!
//! Not here: choosing operations (workload), scheduling them (pacer).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::time::Instant;

use crate::keys::Chooser;
use crate::pacer::Pacer;
use crate::stats::Results;
use crate::target::{Answer, Operation, Target};
use crate::values::{Values, key};
use crate::workload::{Kind, Mix};

/// The parameters of a run.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The mix of operations.
    pub mix: Mix,
    /// The key distribution.
    pub chooser: Chooser,
    /// Whether the chooser counts back from the newest key.
    pub latest: bool,
    /// The number of concurrent operations.
    pub clients: usize,
    /// The initial number of keys. Inserts add more.
    pub keys: u64,
    /// Key size in bytes.
    pub key_bytes: usize,
    /// Value size in bytes.
    pub value_bytes: usize,
    /// Puts in a batch.
    pub batch: usize,
    /// Keys per scan.
    pub page: usize,
    /// Total operations per second, or `None` for a closed loop.
    pub rate: Option<f64>,
    /// How long to run before measuring.
    pub warm_up: Duration,
    /// How long to measure.
    pub duration: Duration,
    /// The random seed for keys and values.
    pub seed: u64,
}

/// State shared by all clients of a run.
pub(crate) struct RunState {
    plan: Plan,
    values: Values,
    start: Instant,
    pacer: Option<Arc<Pacer>>,
    /// Operations completed so far, for the progress bar.
    pub(crate) answered: AtomicU64,
    keys: AtomicU64,
    stopped: AtomicBool,
    /// Shared, because one histogram per client would not fit in the CPU caches.
    results: Mutex<Results>,
}

impl RunState {
    /// Starts the run's clock.
    pub(crate) fn start(plan: Plan) -> Arc<Self> {
        let values = Values::new(plan.value_bytes, plan.seed);
        let start = Instant::now();
        let end = start + plan.warm_up + plan.duration;
        let pacer = plan.rate.map(|rate| Pacer::start(rate, start, end));
        let keys = AtomicU64::new(plan.keys);
        let results = Mutex::default();
        let answered = AtomicU64::new(0);
        let stopped = AtomicBool::new(false);
        Arc::new(Self { plan, values, start, pacer, answered, keys, stopped, results })
    }

    /// Returns when the warm-up ends.
    pub(crate) fn measured_from(&self) -> Instant {
        self.start + self.plan.warm_up
    }

    /// Returns when the run ends.
    pub(crate) fn end(&self) -> Instant {
        self.measured_from() + self.plan.duration
    }

    /// Stops clients from starting new operations.
    pub(crate) fn stop(&self) {
        self.stopped.store(true, Ordering::Relaxed);
        if let Some(pacer) = &self.pacer {
            pacer.stop();
        }
    }

    /// Returns how many scheduled operations were not sent.
    pub(crate) fn unsent(&self) -> u64 {
        self.pacer.as_ref().map_or(0, |pacer| pacer.unsent())
    }

    /// Returns the number of keys that may exist, including attempted inserts.
    pub(crate) fn keys(&self) -> u64 {
        self.keys.load(Ordering::Relaxed)
    }

    /// Takes the results recorded so far.
    pub(crate) fn take_results(&self) -> Results {
        std::mem::take(&mut *self.results.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn record(&self, kind: Kind, answer: Result<Answer, String>, due: Instant, now: Instant) {
        self.answered.fetch_add(1, Ordering::Relaxed);
        if due >= self.measured_from() {
            let mut results = self.results.lock().unwrap_or_else(PoisonError::into_inner);
            results.entry(kind).or_default().record(answer, now - due, now <= self.end());
        }
    }

    /// Returns the scheduled time of the next operation for a client idle since `free`, or `None` when the run is over.
    async fn due(&self, free: Instant) -> Option<Instant> {
        match &self.pacer {
            Some(pacer) => pacer.next().await,
            None => Some(free).filter(|free| *free < self.end() && !self.stopped.load(Ordering::Relaxed)),
        }
    }

    fn operation(&self, kind: Kind, random: &mut SmallRng) -> Operation {
        let plan = &self.plan;
        match kind {
            Kind::Get => Operation::Get(self.choose(random)),
            Kind::Put => Operation::Put(self.choose(random), self.values.draw(random)),
            Kind::Insert => {
                let number = self.keys.fetch_add(1, Ordering::Relaxed);
                Operation::Put(key(number, plan.key_bytes), self.values.draw(random))
            }
            Kind::ReadModifyWrite => Operation::ReadModifyWrite(self.choose(random), self.values.draw(random)),
            Kind::CompareAndSet => Operation::CompareAndSet(self.choose(random), self.values.draw(random)),
            Kind::Scan => Operation::Scan(self.choose(random), plan.page),
            Kind::Batch => {
                let numbers: Vec<u64> = (0..plan.batch).map(|_| self.number(random)).collect();
                Operation::Batch(self.values.entries(&numbers, plan.key_bytes, random))
            }
        }
    }

    fn choose(&self, random: &mut SmallRng) -> Bytes {
        key(self.number(random), self.plan.key_bytes)
    }

    fn number(&self, random: &mut SmallRng) -> u64 {
        if !self.plan.latest {
            return self.plan.chooser.draw(random);
        }
        self.keys().saturating_sub(1).saturating_sub(self.plan.chooser.draw_rank(random))
    }
}

/// Runs client number `client` until the run ends.
pub(crate) async fn client(shared: Arc<RunState>, target: impl Target, client: usize) {
    let plan = &shared.plan;
    let mut random = SmallRng::seed_from_u64(plan.seed.wrapping_add(u64::try_from(client).unwrap_or(0)));
    let mut free = Instant::now();
    while let Some(due) = shared.due(free).await {
        let kind = plan.mix.draw(&mut random);
        let operation = shared.operation(kind, &mut random);
        let answer = target.operate(operation).await.map_err(|error| error.to_string());
        free = Instant::now();
        shared.record(kind, answer, due, free);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::Distribution;
    use crate::workload::Workload;

    #[test]
    fn most_reads_of_the_latest_keys_go_to_the_newest_hundredth() {
        let keys = 100_000;
        let state = RunState::start(Plan {
            mix: Mix::of(Workload::YcsbD, 0),
            chooser: Chooser::new(Distribution::Zipfian, keys),
            latest: true,
            clients: 1,
            keys,
            key_bytes: 16,
            value_bytes: 1,
            batch: 1,
            page: 1,
            rate: None,
            warm_up: Duration::ZERO,
            duration: Duration::ZERO,
            seed: 1,
        });
        let mut random = SmallRng::seed_from_u64(7);
        let newest = (0..2000).filter(|_| state.number(&mut random) >= keys - keys / 100).count();
        assert!(newest > 1000, "{newest} of 2000");
    }
}
