//! Benchmarks overload: measures the capacity for puts, offers 1, 2 and 10 times as much, and then drops the load.
//!
//! The load is an open loop: puts begin on schedule however many are pending, and their latency counts from the
//! scheduled time. kv-load cannot do that, because its clients each have one operation at a time. The nodes get a CPU
//! limit, so that a generator on the same machine can offer ten times their capacity.
//!
//! Not here: the goals, the table and the chart (renderer).

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::join_all;
use kv_client::Client;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::cpu_limit::CpuLimit;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::measurements::footprint::pids;
use crate::results::{KV, Results};
use crate::shapes::KEY_BYTES;
use crate::smoke::Size;
use crate::statistics::rounded;

const CORES: f64 = 0.1;
/// Large, so that the generator needs few requests to overload the nodes.
const VALUE_BYTES: usize = 16 << 10;
/// Few keys, so that the capacity does not shrink as the data grows.
const KEYS: u64 = 256;
/// Independent clients, each with its own connections and retry budget, and with the default timeouts.
const CLIENTS: usize = 16;
/// Puts in flight in the closed loop. A throttled node responds after 100 ms or more, so it takes many to saturate it.
const CONCURRENCY: u64 = 1024;
const WARM_UP: Size<Duration> = Size { full: Duration::from_secs(5), smoke: Duration::from_secs(1) };
const CAPACITY_DURATION: Size<Duration> = Size { full: Duration::from_secs(15), smoke: Duration::from_secs(2) };
/// Each phase's rate as a multiple of the capacity.
const FACTORS: [f64; 5] = [0.5, 1.0, 2.0, 10.0, 0.5];
const PHASE_SECONDS: Size<u32> = Size { full: 30, smoke: 5 };
const PACING_INTERVAL: Duration = Duration::from_millis(2);

/// The life of one put. Times count from the start of the first phase.
struct Put {
    scheduled: Duration,
    began: Duration,
    /// `None` if it failed.
    completed: Option<Duration>,
}

/// One second of a phase.
#[derive(Clone, Default)]
struct Second {
    /// The puts that were handed to a client in this second.
    offered: u32,
    /// The offered puts that failed, in this second or later.
    failed: u32,
    /// The latencies of the offered puts that succeeded.
    latencies: Vec<Duration>,
    /// The puts that succeeded in this second, whenever they began.
    completed: u32,
}

struct Load {
    clients: Vec<Client>,
    /// Incompressible.
    values: Vec<Bytes>,
}

/// Runs the benchmark.
pub(crate) async fn measure(lines: &[String]) -> Result<Results> {
    let cluster = Cluster::start(Settings { lines: lines.to_vec(), ..Settings::default() }).await?;
    let mut load = Load { clients: Vec::new(), values: Vec::new() };
    for _ in 0..CLIENTS {
        load.clients.push(Client::connect(cluster.endpoints()).await?);
    }
    let mut random = SmallRng::seed_from_u64(1);
    load.values.extend((0..KEYS).map(|_| (0..VALUE_BYTES).map(|_| random.random::<u8>()).collect::<Bytes>()));

    let limits = pids(&cluster).into_iter().map(|pid| CpuLimit::start(pid, CORES)).collect::<Result<Vec<_>>>()?;
    let capacity = load.capacity().await;
    ensure!(capacity > 0.0, "no put succeeded while the capacity was measured");
    eprintln!("  capacity: {capacity:.0} puts/s");
    let puts = load.offer(capacity).await?;
    drop(limits);
    cluster.discard().await?;
    let mut results = phases(&puts, PHASE_SECONDS.get());
    results
        .set_parameter("cores", CORES)
        .set_parameter("value_bytes", VALUE_BYTES as f64)
        .set_parameter("capacity", rounded(capacity));
    Ok(results)
}

impl Load {
    /// Returns a future that sends put `number`, and returns whether it succeeded.
    fn put(&self, number: u64) -> impl Future<Output = bool> + Send + use<> {
        let client = self.clients.get(number as usize % CLIENTS).cloned();
        let value = self.values.get((number % KEYS) as usize).cloned();
        async move {
            let Some((client, value)) = client.zip(value) else { return false };
            client.put(kv_load::key(number % KEYS, KEY_BYTES), value).await.is_ok()
        }
    }

    /// Returns the puts per second of a closed loop.
    async fn capacity(&self) -> f64 {
        let start = Instant::now() + WARM_UP.get();
        let end = start + CAPACITY_DURATION.get();
        let writer = |mut number: u64| async move {
            let mut completed = 0_u32;
            while Instant::now() < end {
                let is_ok = self.put(number).await;
                completed += u32::from(is_ok && (start..end).contains(&Instant::now()));
                number += CONCURRENCY;
            }
            completed
        };
        let completed: u32 = join_all((0..CONCURRENCY).map(writer)).await.into_iter().sum();
        f64::from(completed) / CAPACITY_DURATION.get().as_secs_f64()
    }

    /// Runs all phases, and waits for the last puts. The clients' timeout bounds the number of pending puts.
    async fn offer(&self, capacity: f64) -> Result<Vec<Put>> {
        let start = Instant::now();
        let length = Duration::from_secs(PHASE_SECONDS.get().into());
        let mut pending = JoinSet::new();
        let mut puts = Vec::new();
        let mut number = 0;
        for (index, factor) in (0_u32..).zip(FACTORS) {
            let interval = Duration::from_secs_f64(1.0 / (factor * capacity));
            let mut scheduled = length * index;
            let end = scheduled + length;
            while start.elapsed() < end {
                let now = start.elapsed();
                while scheduled <= now {
                    let put = self.put(number);
                    pending.spawn(async move {
                        let began = start.elapsed();
                        // A generator that has fallen behind must not carry this load into the next phase.
                        if began >= end {
                            return None;
                        }
                        Some(Put { scheduled, began, completed: put.await.then(|| start.elapsed()) })
                    });
                    scheduled += interval;
                    number += 1;
                }
                while let Some(put) = pending.try_join_next() {
                    puts.extend(put.context("a put panicked")?);
                }
                sleep(PACING_INTERVAL).await;
            }
        }
        puts.extend(pending.join_all().await.into_iter().flatten());
        Ok(puts)
    }
}

/// Sorts the puts into phases and seconds.
fn phases(puts: &[Put], phase_seconds: u32) -> Results {
    let phase_seconds = phase_seconds as usize;
    let mut seconds = vec![Second::default(); FACTORS.len() * phase_seconds];
    for put in puts {
        if let Some(second) = seconds.get_mut(put.began.as_secs() as usize) {
            second.offered += 1;
            second.failed += u32::from(put.completed.is_none());
            second.latencies.extend(put.completed.map(|completed| completed.saturating_sub(put.scheduled)));
        }
        if let Some(second) = put.completed.and_then(|completed| seconds.get_mut(completed.as_secs() as usize)) {
            second.completed += 1;
        }
    }
    let mut results = Results::default();
    for ((number, factor), seconds) in (1..).zip(FACTORS).zip(seconds.chunks_mut(phase_seconds)) {
        let load = format!("phase {number}");
        let mut rows = results.of(&load, KV);
        let mut all: Vec<Duration> = seconds.iter().flat_map(|second| &second.latencies).copied().collect();
        rows.add("target", "x capacity", factor);
        rows.add("p50", "ms", percentile_ms(&mut all, 50)).add("p99", "ms", percentile_ms(&mut all, 99));
        for second in seconds {
            rows.add("offered in each second", "", second.offered.into());
            rows.add("completed in each second", "", second.completed.into());
            rows.add("failures in each second", "", second.failed.into());
            rows.add("p99 in each second", "ms", percentile_ms(&mut second.latencies, 99));
        }
    }
    results
}

/// Returns 0 if there are no latencies.
fn percentile_ms(latencies: &mut [Duration], percent: usize) -> f64 {
    latencies.sort_unstable();
    latencies.get(latencies.len() * percent / 100).map_or(0.0, |latency| rounded(latency.as_secs_f64() * 1e3))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_put_is_offered_when_it_begins_and_its_latency_counts_from_its_schedule() {
        let at = Duration::from_millis;
        let late = Put { scheduled: at(900), began: at(1100), completed: Some(at(2400)) };
        let failed = Put { scheduled: at(1200), began: at(1200), completed: None };
        let results = phases(&[late, failed], 2);
        let second = |phase, index: usize| {
            ["offered", "failures", "completed", "p99"]
                .map(|measure| results.rounds(phase, &format!("{measure} in each second"), KV)[index])
        };
        assert_eq!(second("phase 1", 1), [2.0, 1.0, 0.0, 1500.0]);
        assert_eq!(second("phase 2", 0), [0.0, 0.0, 1.0, 0.0]);
        assert_eq!(["phase 1", "phase 2"].map(|phase| results.rounds(phase, "p50", KV)), [[1500.0], [0.0]]);
    }
}
