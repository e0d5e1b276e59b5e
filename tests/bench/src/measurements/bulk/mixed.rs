//! The mixed load: gets, puts and scans of random keys at a fixed rate, each checked against the model.
//!
//! Invariants: a latency counts from the time at which its request was due, so that it includes a stall of the load.
//!
//! Not here: the checks (model), loads that measure throughput (`kv_load`).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::{Client, Keyspace};
use kv_load::Stats;
use kv_tests::load::data_set::DataSet;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::model::{Key, Model, Space};
use crate::results::{FAILED, Results};
use crate::statistics::rounded;

/// Includes the client's retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const IN_FLIGHT_MAX: usize = 256;
const SCAN_KEYS: u64 = 20;
/// A run is too long to repeat, so its spread is that of intervals of this length.
const INTERVAL_SECONDS: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Get,
    Put,
    Scan,
}

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Scan => "scan",
        }
    }
}

/// A client with its own connections, so that its requests do not queue behind the batches of the load.
pub(super) struct MixedLoad<'a> {
    range: Keyspace,
    hash: Keyspace,
    model: &'a Model,
    interval: Duration,
    random: RefCell<SmallRng>,
}

impl<'a> MixedLoad<'a> {
    pub(super) async fn connect(endpoints: Vec<String>, model: &'a Model, per_second: u32) -> Result<Self> {
        let client = Client::builder().endpoints(endpoints).timeout(REQUEST_TIMEOUT).connect().await?;
        let [range, hash] = Space::ALL.map(|space| client.keyspace(space.name()));
        let random = RefCell::new(SmallRng::seed_from_u64(0));
        Ok(Self { range, hash, model, interval: Duration::from_secs(1) / per_second, random })
    }

    /// Sends requests while `work` runs, and waits for the last ones. Each kind of request is a system of `load`.
    pub(super) async fn during<T>(&self, load: &str, work: impl Future<Output = T>) -> (T, Results) {
        let ended = Notify::new();
        let work = async {
            let output = work.await;
            ended.notify_one();
            output
        };
        tokio::join!(work, self.send_until(load, ended.notified()))
    }

    async fn send_until(&self, load: &str, ended: impl Future<Output = ()>) -> Results {
        let due_times = stream::iter(std::iter::successors(Some(Instant::now()), |due| Some(*due + self.interval)));
        let due_times = due_times.then(|due| async move {
            sleep_until(due).await;
            due
        });
        let requests = due_times.take_until(ended).map(|due| {
            let request = self.draw();
            async move {
                let (kind, key) = request?;
                let outcome = self.send(kind, key).await.transpose()?;
                Some((kind, due.elapsed(), outcome))
            }
        });
        let mut requests = std::pin::pin!(requests.buffer_unordered(IN_FLIGHT_MAX));
        let mut by_kind = BTreeMap::<Kind, Stats>::new();
        let mut intervals = BTreeMap::<Kind, BTreeMap<u64, Stats>>::new();
        let began = Instant::now();
        while let Some(sent) = requests.next().await {
            let Some((kind, latency, outcome)) = sent else { continue };
            let stats = by_kind.entry(kind).or_default();
            stats.latency.saturating_record(latency.as_micros() as u64);
            let interval = intervals.entry(kind).or_default().entry(began.elapsed().as_secs() / INTERVAL_SECONDS);
            interval.or_default().latency.saturating_record(latency.as_micros() as u64);
            if let Err(error) = outcome {
                stats.failed += 1;
                stats.failure.get_or_insert_with(|| {
                    eprintln!("    a {} FAILED: {error:#}", kind.name());
                    format!("{error:#}")
                });
            }
        }
        // The last interval is incomplete.
        let complete = ..began.elapsed().as_secs() / INTERVAL_SECONDS;
        let mut results = Results::default();
        for ((kind, stats), intervals) in by_kind.into_iter().zip(intervals.values()) {
            record(&mut results, load, kind, &stats);
            let p99_ms = intervals.range(complete).map(|(_, stats)| percentile_ms(stats, 99.0));
            results.of(load, kind.name()).add_all("p99 in each interval", "ms", p99_ms);
        }
        results
    }

    /// Returns `None` until the first keys are loaded. Scans use the range keyspace, which keeps keys in order.
    fn draw(&self) -> Option<(Kind, Key)> {
        let mut random = self.random.borrow_mut();
        let number = self.model.choose(random.random())?;
        let space = *self.model.spaces().choose(&mut *random)?;
        Some(match random.random_range(0..10) {
            0 => (Kind::Scan, Key { space: Space::Range, number }),
            1 | 2 => (Kind::Put, Key { space, number }),
            _ => (Kind::Get, Key { space, number }),
        })
    }

    /// Sends a request and checks its response. Returns `None` for a put that the model does not allow yet.
    async fn send(&self, kind: Kind, key: Key) -> Result<Option<()>> {
        let keyspace = if key.space == Space::Range { &self.range } else { &self.hash };
        let name = DataSet::key(key.number);
        let start = self.model.begin_read();
        match kind {
            Kind::Get => {
                let entry = keyspace.get(name).await?;
                self.model.check(start, key, entry.as_ref().map(|entry| &*entry.value))?;
            }
            Kind::Put => {
                let Some(value) = self.model.begin_put(key) else { return Ok(None) };
                keyspace.put(name, value).await?;
                self.model.acknowledge_put(key);
            }
            Kind::Scan => {
                let entries = keyspace.scan().start(name).limit(SCAN_KEYS as usize).stream();
                let found: Vec<_> = entries.map_ok(|entry| (entry.key, entry.value)).try_collect().await?;
                self.model.check_scan(start, key.number, SCAN_KEYS, &found)?;
            }
        }
        Ok(Some(()))
    }
}

fn percentile_ms(stats: &Stats, percentile: f64) -> f64 {
    rounded(stats.latency.value_at_percentile(percentile) as f64 / 1e3)
}

/// The latencies include those of failed requests. A failed request fails the run.
fn record(results: &mut Results, load: &str, kind: Kind, stats: &Stats) {
    let (kind, count, failed) = (kind.name(), stats.latency.len(), stats.failed);
    let mut rows = results.of(load, kind);
    rows.add("count", "", count as f64).add(FAILED, "", failed as f64);
    for (measure, percentile) in [("p50", 50.0), ("p99", 99.0), ("max", 100.0)] {
        rows.add(measure, "ms", percentile_ms(stats, percentile));
    }
    if let Some(first) = &stats.failure {
        results.failures.push(format!("{load}: {failed} of {count} {kind}s failed, the first with: {first}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_request_fails_the_run() {
        let mut stats = Stats { failed: 1, failure: Some("a wrong value".to_owned()), ..Stats::default() };
        stats.latency.record_n(1000, 70).unwrap();
        let mut results = Results::default();
        record(&mut results, "backup", Kind::Get, &stats);
        assert_eq!(results.failures, ["backup: 1 of 70 gets failed, the first with: a wrong value"]);
    }
}
