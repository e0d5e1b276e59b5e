//! The mixed load: gets, puts and scans of random keys at a fixed rate or at saturation, each checked against the
//! model.
//!
//! Invariants: a latency counts from the time at which its request was due, so that it includes a stall of the load.
//!
//! Not here: the checks (model), unchecked loads that measure throughput (`kv_load`).

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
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
/// The requests in flight at saturation.
pub(super) const CALLERS: usize = 64;
/// Outlasts any run, so that the model's keys never expire.
const LONG_TTL: Duration = Duration::from_secs(7 * 24 * 3600);
const SHORT_TTL: Duration = Duration::from_secs(2);
const SCAN_KEYS: u64 = 20;
/// A run is too long to repeat, so its spread is that of intervals of this length.
const INTERVAL_SECONDS: u64 = 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Get,
    Put,
    PutWithTtl,
    /// Writes a key that the model lacks and that soon expires, into the hash keyspace.
    BriefPut,
    Scan,
}

/// The requests other than gets. Each is a tenth of its load.
const PLAIN_MIX: &[Kind] = &[Kind::Scan, Kind::Put, Kind::Put];
const TTL_MIX: &[Kind] = &[Kind::Scan, Kind::Put, Kind::PutWithTtl];
const SATURATING_MIX: &[Kind] = &[Kind::Scan, Kind::Put, Kind::PutWithTtl, Kind::BriefPut];

impl Kind {
    fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::PutWithTtl => "put with a TTL",
            Self::BriefPut => "put of a key that expires",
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
    mix: &'static [Kind],
    random: RefCell<SmallRng>,
    /// The requests of the kind [`Kind::BriefPut`] so far.
    brief_keys: Cell<u64>,
}

impl<'a> MixedLoad<'a> {
    pub(super) async fn connect(
        endpoints: Vec<String>,
        model: &'a Model,
        per_second: u32,
        has_ttls: bool,
    ) -> Result<Self> {
        let client = Client::builder().endpoints(endpoints).timeout(REQUEST_TIMEOUT).connect().await?;
        let [range, hash] = Space::ALL.map(|space| client.keyspace(space.name()));
        let random = RefCell::new(SmallRng::seed_from_u64(0));
        let (interval, mix) = (Duration::from_secs(1) / per_second, if has_ttls { TTL_MIX } else { PLAIN_MIX });
        Ok(Self { range, hash, model, interval, mix, random, brief_keys: Cell::new(0) })
    }

    /// The number of keys that were written with a short TTL.
    pub(super) fn brief_keys(&self) -> u64 {
        self.brief_keys.get()
    }

    /// Keeps [`CALLERS`] requests in flight for `duration`. The rows are those of [`MixedLoad::during`], with rates.
    pub(super) async fn saturate(&self, load: &str, duration: Duration) -> Results {
        let end = Instant::now() + duration;
        let due_times = stream::iter(std::iter::repeat_with(Instant::now).take_while(|now| *now < end));
        let mut results = self.send_all(load, due_times, SATURATING_MIX, CALLERS).await;
        for kind in [Kind::Get].iter().chain(SATURATING_MIX).map(|kind| kind.name()) {
            let rate = results.rounds(load, "count", kind).first().map(|count| count / duration.as_secs_f64());
            results.of(load, kind).add_all("rate", "/s", rate);
        }
        results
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
        self.send_all(load, due_times.take_until(ended), self.mix, IN_FLIGHT_MAX).await
    }

    async fn send_all(
        &self,
        load: &str,
        due_times: impl Stream<Item = Instant>,
        mix: &[Kind],
        in_flight: usize,
    ) -> Results {
        let requests = due_times.map(|due| {
            let request = self.draw(mix);
            async move {
                let (kind, key) = request?;
                let outcome = self.send(kind, key).await.transpose()?;
                Some((kind, due.elapsed(), outcome))
            }
        });
        let mut requests = std::pin::pin!(requests.buffer_unordered(in_flight));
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
    fn draw(&self, mix: &[Kind]) -> Option<(Kind, Key)> {
        let mut random = self.random.borrow_mut();
        let number = self.model.choose(random.random())?;
        let space = *self.model.spaces().choose(&mut *random)?;
        let kind = mix.get(random.random_range(0..10_usize)).copied().unwrap_or(Kind::Get);
        Some((kind, Key { space: if kind == Kind::Scan { Space::Range } else { space }, number }))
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
            Kind::Put | Kind::PutWithTtl => {
                let Some(value) = self.model.begin_put(key) else { return Ok(None) };
                let put = keyspace.put(name, value);
                let put = if kind == Kind::Put { put } else { put.ttl(LONG_TTL) };
                put.await?;
                self.model.acknowledge_put(key);
            }
            Kind::BriefPut => {
                let number = self.brief_keys.replace(self.brief_keys.get() + 1);
                self.hash.put(format!("brief{number}"), name).ttl(SHORT_TTL).await?;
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
        results.failures.push(format!("{load}: {failed} of {count} requests ({kind}) failed, the first with: {first}"));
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
        assert_eq!(results.failures, ["backup: 1 of 70 requests (get) failed, the first with: a wrong value"]);
    }
}
