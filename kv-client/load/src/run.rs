//! The load generator's entry points: preloading keys, and running all clients while measuring resource usage.
//!
//! Not here: each client's loop (driver).

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::LocalBoxFuture;
use futures::{StreamExt as _, stream};
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};

use crate::cluster::ClusterTarget;
use crate::driver::{Plan, RunState, client};
use crate::process::{ProcessError, Usage, usage};
use crate::report::{Cost, Report};
use crate::target::{Operation, Target};
use crate::values::Values;

/// Batches in flight while preloading.
const LOAD_AT_ONCE: usize = 8;
/// Time between progress callbacks.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

/// A failure of a whole run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// No target was given.
    #[error("no target")]
    NoTarget,
    /// A process's resource usage could not be read.
    #[error(transparent)]
    Process(#[from] ProcessError),
    /// A client task failed, which is a bug.
    #[error("a client ended early")]
    Client(#[from] JoinError),
}

/// Writes every key of the plan once, in batches of `batch`. Calls `progress` with the number written so far.
///
/// # Errors
/// The error of the first batch that fails.
pub async fn load_keys<T: Target>(
    plan: &Plan,
    target: &T,
    batch: u64,
    progress: impl FnMut(u64),
) -> Result<(), T::Error> {
    load_keys_until(pending(), plan, target, batch, progress).await
}

/// Like [`load_keys`], but starts no new batch once `stop` completes. Waits for the batches in flight.
///
/// # Errors
/// The error of the first batch that fails.
pub async fn load_keys_until<T: Target>(
    stop: impl Future<Output = ()>,
    plan: &Plan,
    target: &T,
    batch: u64,
    mut progress: impl FnMut(u64),
) -> Result<(), T::Error> {
    let values = Values::new(plan.value_bytes, plan.seed);
    let step = usize::try_from(batch).unwrap_or(usize::MAX).max(1);
    let batches = (0..plan.keys).step_by(step).map(|first| {
        let mut random = SmallRng::seed_from_u64(plan.seed ^ first);
        let end = (first + batch).min(plan.keys);
        let numbers: Vec<u64> = (first..end).collect();
        let entries = values.entries(&numbers, plan.key_bytes, &mut random);
        async move { target.operate(Operation::Batch(entries)).await.map(|_| end) }
    });
    let mut batches = pin!(stream::iter(batches).take_until(stop).buffered(LOAD_AT_ONCE));
    while let Some(written) = batches.next().await {
        progress(written?);
    }
    Ok(())
}

/// Runs the plan with its clients spread over `targets`. Calls `progress` with the elapsed measurement time and the
/// current rate. Reports the resource usage of this process and of `pids`.
///
/// # Errors
/// If there is no target, or resource usage cannot be read. Failed operations are counted in the report instead.
pub async fn run<T: Target>(
    plan: Plan,
    targets: &[T],
    pids: &[u32],
    progress: impl FnMut(Duration, u64),
) -> Result<Report, RunError> {
    run_until(pending(), plan, targets, pids, progress).await
}

/// Like [`run`], but starts no new operation once `stop` completes. Waits for the operations in flight. The report of a
/// stopped run has a valid key count but no valid rates.
///
/// # Errors
/// As for [`run`].
pub async fn run_until<T: Target>(
    stop: impl Future<Output = ()>,
    plan: Plan,
    targets: &[T],
    pids: &[u32],
    progress: impl FnMut(Duration, u64),
) -> Result<Report, RunError> {
    if targets.is_empty() {
        return Err(RunError::NoTarget);
    }
    let clients = plan.clients;
    let seconds = plan.duration.as_secs_f64();
    let shared = RunState::start(plan);
    let mut tasks = JoinSet::new();
    for (number, target) in (0..clients).zip(targets.iter().cycle()) {
        tasks.spawn(client(shared.clone(), target.clone(), number));
    }
    let cost = tokio::select! {
        cost = watch(&shared, pids, progress) => cost?,
        () = stop => {
            shared.stop();
            Cost::default()
        }
    };
    while let Some(ended) = tasks.join_next().await {
        ended?;
    }
    Ok(Report { seconds, results: shared.take_results(), cost, unsent: shared.unsent(), keys: shared.keys() })
}

/// [`run_until`] for our own cluster. It is neither generic nor `async`, so the load is compiled here and is optimised
/// even when the caller is not.
pub fn run_on_cluster<'a>(
    stop: LocalBoxFuture<'a, ()>,
    plan: Plan,
    targets: &'a [ClusterTarget],
    pids: &'a [u32],
    progress: &'a dyn Fn(Duration, u64),
) -> LocalBoxFuture<'a, Result<Report, RunError>> {
    Box::pin(run_until(stop, plan, targets, pids, progress))
}

/// Reports progress until the run ends, and returns its resource usage.
async fn watch(shared: &RunState, pids: &[u32], mut progress: impl FnMut(Duration, u64)) -> Result<Cost, ProcessError> {
    sleep_until(shared.measured_from()).await;
    let before = usages(pids)?;
    let mut last = shared.answered.load(Ordering::Relaxed);
    while Instant::now() < shared.end() {
        sleep_until((Instant::now() + PROGRESS_INTERVAL).min(shared.end())).await;
        let answered = shared.answered.load(Ordering::Relaxed);
        let rate = (answered - last) * 1000 / u64::try_from(PROGRESS_INTERVAL.as_millis()).unwrap_or(1);
        last = answered;
        progress(shared.measured_from().elapsed(), rate);
    }
    Ok(Cost::between(&before, &usages(pids)?))
}

/// Returns the usage of this process, followed by that of `pids`.
fn usages(pids: &[u32]) -> Result<Vec<Usage>, ProcessError> {
    let names = std::iter::once("self".to_owned()).chain(pids.iter().map(u32::to_string));
    names.map(|pid| usage(&pid)).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::sync::atomic::AtomicU64;
    use std::sync::{Arc, Mutex};

    use tokio::sync::Notify;

    use super::*;
    use crate::keys::{Chooser, Distribution};
    use crate::target::Answer;
    use crate::workload::{Kind, Mix, Workload};

    /// Answers after a while and remembers the keys it was asked to write.
    #[derive(Clone, Default)]
    struct Slow {
        takes: Duration,
        begun: Arc<AtomicU64>,
        written: Arc<Mutex<BTreeSet<Vec<u8>>>>,
    }

    impl Target for Slow {
        type Error = String;

        async fn operate(&self, operation: Operation) -> Result<Answer, String> {
            self.begun.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(self.takes).await;
            match operation {
                Operation::Batch(entries) => {
                    let keys = entries.len();
                    self.written.lock().unwrap().extend(entries.into_iter().map(|(key, _)| key.to_vec()));
                    Ok(Answer::Keys(keys as u64))
                }
                Operation::CompareAndSet(..) => Ok(Answer::Refused),
                Operation::Scan(_, limit) => Ok(Answer::Keys(limit as u64)),
                Operation::Get(_) | Operation::Put(..) | Operation::ReadModifyWrite(..) => Ok(Answer::Keys(1)),
            }
        }
    }

    fn plan(workload: Workload, clients: usize) -> Plan {
        Plan {
            mix: Mix::of(workload, 50),
            chooser: Chooser::new(Distribution::Uniform, 1000),
            latest: workload.reads_latest(),
            clients,
            keys: 1000,
            key_bytes: 16,
            value_bytes: 8,
            batch: 10,
            page: 7,
            rate: None,
            // What is sent first is measured, however slow the machine is.
            warm_up: Duration::ZERO,
            duration: Duration::from_millis(400),
            seed: 1,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn every_workload_runs_and_is_counted_by_its_kinds() {
        for workload in <Workload as clap::ValueEnum>::value_variants() {
            let target = Slow { takes: Duration::from_micros(10), ..Slow::default() };
            let report = run(plan(*workload, 4), &[target], &[], |_, _| ()).await.unwrap();
            let all = report.all();
            assert!(!all.latency.is_empty() && all.failed == 0, "{workload:?}: {all:?}");
            let unlike = [(Workload::Scan, 7), (Workload::Batch, 10), (Workload::Cas, 0)];
            let keys_each = unlike.iter().find(|(unlike, _)| unlike == workload).map_or(1, |(_, keys)| *keys);
            if *workload != Workload::YcsbE {
                assert_eq!(all.keys, all.done * keys_each, "{workload:?}");
            }
            assert_eq!(all.refused, if *workload == Workload::Cas { all.done } else { 0 });
            assert!(report.results.keys().all(|kind| Mix::of(*workload, 50).has(*kind)), "{workload:?}");
        }
    }

    #[tokio::test]
    async fn an_open_loop_that_the_store_cannot_follow_shows_the_queue() {
        let slow = Slow { takes: Duration::from_millis(40), ..Slow::default() };
        let rate = Some(1000.0);
        // The pacer is a thread, so this run takes real time. In the gate it outlasts a stall.
        let duration = Duration::from_millis(kv_tier::choose(3000, 400));
        let report = run(Plan { rate, duration, ..plan(Workload::Put, 2) }, &[slow], &[], |_, _| ()).await.unwrap();
        let puts = report.results.get(&Kind::Put).unwrap();
        assert!(puts.latency.max() > 100_000, "the last ones waited for the others: {} us", puts.latency.max());
        assert!(report.unsent > 100, "most were never sent: {}", report.unsent);
    }

    #[tokio::test]
    async fn a_stopped_run_waits_for_the_responses_to_all_sent_requests() {
        let hour = Duration::from_secs(3600);
        let stop = Notify::new();
        let target = Slow { takes: Duration::from_millis(5), ..Slow::default() };
        load_keys_until(stop.notified(), &plan(Workload::Get, 1), &target, 10, |_| stop.notify_one()).await.unwrap();
        let written = target.written.lock().unwrap().len();
        assert!(written < 1000, "it went on");
        assert_eq!(target.begun.load(Ordering::Relaxed) * 10, written as u64);
        for rate in [None, Some(100.0)] {
            let target = Slow { takes: Duration::from_millis(5), ..Slow::default() };
            let plan = Plan { rate, duration: hour, ..plan(Workload::Put, 4) };
            let targets = [target.clone()];
            let stop = Notify::new();
            let stop_once_begun = |_, _| {
                if target.begun.load(Ordering::Relaxed) > 0 {
                    stop.notify_one();
                }
            };
            let run = run_until(stop.notified(), plan, &targets, &[], stop_once_begun);
            let report = run.await.unwrap();
            assert_eq!(report.results[&Kind::Put].latency.len(), target.begun.load(Ordering::Relaxed));
        }
    }

    #[tokio::test]
    async fn loading_writes_every_key_once() {
        let target = Slow::default();
        let mut told = Vec::new();
        load_keys(&plan(Workload::Get, 1), &target, 300, |keys| told.push(keys)).await.unwrap();
        assert_eq!(told, [300, 600, 900, 1000]);
        assert_eq!(target.written.lock().unwrap().len(), 1000);
    }
}
