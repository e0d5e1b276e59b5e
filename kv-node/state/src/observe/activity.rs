//! An in-memory log of this node's recent requests, like Redis's `SLOWLOG`: a short record of each, details of slow and
//! traced ones, and a time series of totals.
//!
//! Invariants: memory is bounded; no values are stored, and only `queries` stores keys; an ordinary request costs one
//! lock and no allocation.
//!
//! Not here: producing the records (`serve`), querying all nodes (`services::activity`), Prometheus metrics
//! (`metrics`).

pub mod attempts;
pub mod explain;
pub mod otlp;
pub mod history;
pub mod events;
pub mod queries;
pub mod observation;
pub mod series;
pub mod record;

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use kv_node_base::config::Config;
use kv_proto::ids::NodeId;
use kv_proto::pb::admin::v1::ActivityPoint;
use kv_raft::timeline::{keep, micros, now_us};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::attempts::RetriedRequests;
use self::history::History;
use self::queries::QueryLog;
use self::record::{DetailedRecord, Record, RequestId};
use self::series::{HEAT_ONE_IN, HeatSamples, RequestClass, TICK_MS, Tally};

/// Number of short records kept: at most 1 MiB, which fits in the CPU cache.
const RECENT_MAX: usize = 16_384;
/// Capacity of each list of detailed records: slow, traced, and awaiting export.
const DETAILED_MAX: usize = 4096;
/// How long a slow request is listed.
const SLOW_RETENTION: Duration = Duration::from_secs(3600);
/// One slowest request for each tick of [`SLOW_RETENTION`].
const WORST_MAX: usize = (SLOW_RETENTION.as_secs() * 1000 / TICK_MS) as usize;

/// A node's log of recent requests.
pub struct Activity {
    recent: Mutex<RecentRecords>,
    kept: Mutex<DetailedRecords>,
    /// The current tick's samples for the heat map.
    pub heat: Mutex<HeatSamples>,
    /// The past ticks and events of this node and its neighbours.
    pub history: Mutex<History>,
    /// The statistics for `kvctl advise`.
    pub queries: Mutex<QueryLog>,
}

/// The state that every request updates.
#[derive(Default)]
struct RecentRecords {
    records: VecDeque<Record>,
    /// The last record's number. It starts at the time in microseconds, so that ids are not reused after a restart.
    number: u64,
    tally: Tally,
    slow_us: u64,
    /// Whether a trace collector is configured.
    exports: bool,
    heat: Sampler,
    traces: Sampler,
}

#[derive(Default)]
struct DetailedRecords {
    slow: VecDeque<DetailedRecord>,
    /// The slowest request of each tick, which a flood of slow requests cannot evict.
    worst: VecDeque<DetailedRecord>,
    named: VecDeque<DetailedRecord>,
    unsent: VecDeque<DetailedRecord>,
    retried: RetriedRequests,
    /// A copy of the threshold in [`RecentRecords`], so that a request takes that lock only once.
    slow_us: u64,
}

/// Samples one in N requests, at random gaps so that periodic workloads do not bias the sample.
#[derive(Default)]
struct Sampler {
    one_in: u32,
    next: u64,
}

impl Sampler {
    fn new(one_in: u32) -> Self {
        Self { one_in, next: if one_in == 0 { u64::MAX } else { 0 } }
    }

    #[inline]
    fn takes(&mut self, number: u64) -> bool {
        let takes = number >= self.next;
        if takes {
            self.next = number + rand::random_range(1..2 * u64::from(self.one_in));
        }
        takes
    }
}

/// The reasons to record more about a request.
#[derive(Clone, Copy, Debug)]
pub struct DetailReasons {
    /// The number of the request's record.
    pub number: u64,
    /// The request took at least `slow_request`.
    pub is_slow: bool,
    /// The request is sampled for the heat map.
    pub for_heat: bool,
    /// The request is sampled for tracing, unless the client made that decision.
    pub for_trace: bool,
    /// Whether a trace collector is configured.
    pub exports: bool,
}

impl Activity {
    /// Creates an empty log.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        let recent = RecentRecords { number: now_us(), heat: Sampler::new(HEAT_ONE_IN), ..RecentRecords::default() };
        let activity = Self {
            recent: recent.into(),
            kept: Mutex::default(),
            heat: Mutex::default(),
            history: Mutex::default(),
            queries: Mutex::default(),
        };
        activity.configure(config);
        activity
    }

    /// Applies the slow request threshold and the tracing settings.
    pub fn configure(&self, config: &Config) {
        self.kept.lock().slow_us = micros(config.slow_request);
        let mut recent = self.recent.lock();
        let exports = !config.otlp_endpoint.is_empty();
        (recent.slow_us, recent.exports) = (micros(config.slow_request), exports);
        recent.traces = Sampler::new(if exports { config.trace_one_in } else { 0 });
    }

    /// Records a completed request. Returns `None` unless the caller should record details too.
    #[inline]
    pub fn note(&self, record: Record, counted: RequestClass, is_named: bool) -> Option<DetailReasons> {
        let recent = &mut *self.recent.lock();
        keep(&mut recent.records, record, RECENT_MAX);
        recent.number += 1;
        recent.tally.count(counted, record.took_us);
        let number = recent.number;
        let is_slow = u64::from(record.took_us) >= recent.slow_us;
        let for_heat = recent.heat.takes(number);
        let for_trace = recent.traces.takes(number);
        (is_named || is_slow || for_heat || for_trace).then_some(DetailReasons {
            number,
            is_slow,
            for_heat,
            for_trace,
            exports: recent.exports,
        })
    }

    /// Stores a request's detailed record.
    pub fn detail(&self, detailed: DetailedRecord, wanted: DetailReasons) {
        let kept = &mut *self.kept.lock();
        if wanted.is_slow {
            keep(&mut kept.slow, detailed, DETAILED_MAX);
            let tick = |one: &DetailedRecord| (one.began_us + u64::from(one.record.took_us)) / 1000 / TICK_MS;
            match kept.worst.back_mut().filter(|worst| tick(worst) == tick(&detailed)) {
                Some(worst) if worst.record.took_us < detailed.record.took_us => *worst = detailed,
                Some(_) => {}
                None => keep(&mut kept.worst, detailed, WORST_MAX),
            }
        }
        if let Some(trace) = detailed.trace {
            keep(&mut kept.named, detailed, DETAILED_MAX);
            if !detailed.is_copy {
                kept.retried.note(trace.id(), detailed, kept.slow_us);
            }
            if trace.sampled && wanted.exports {
                keep(&mut kept.unsent, detailed, DETAILED_MAX);
            }
        }
    }

    /// Removes and returns the requests whose spans await export.
    pub fn take_unsent(&self) -> Vec<DetailedRecord> {
        self.kept.lock().unsent.drain(..).collect()
    }

    /// Returns up to `limit` of the latest requests, with their trace ids if any. Omits those known to be listed by a
    /// forwarding node.
    pub fn recent(&self, limit: usize) -> Vec<DetailedRecord> {
        let recent = self.recent.lock();
        let (records, last): (Vec<Record>, _) =
            (recent.records.iter().rev().take(limit).copied().collect(), recent.number);
        drop(recent);
        let known = self.kept(|one| one.number.saturating_add(limit as u64) > last);
        let detailed = |(number, record)| {
            let found = known.binary_search_by_key(&number, |one| one.number).ok().and_then(|at| known.get(at));
            found.copied().unwrap_or_else(|| DetailedRecord::new(number, record))
        };
        (0..=last).rev().zip(records).map(detailed).filter(|one| !one.is_copy).collect()
    }

    /// Returns up to `limit` of the last hour's slowest requests. The attempts of a retried request also count as a
    /// whole.
    pub fn slowest(&self, limit: usize) -> Vec<DetailedRecord> {
        let since_us = now_us().saturating_sub(micros(SLOW_RETENTION));
        let slow_us = self.recent.lock().slow_us;
        let is_listed = |one: &DetailedRecord| one.began_us >= since_us && u64::from(one.record.took_us) >= slow_us;
        let mut found = self.kept(is_listed);
        found.extend(self.kept.lock().retried.requests().filter(is_listed));
        found.sort_by_key(|one| std::cmp::Reverse(one.record.took_us));
        let mut ids = BTreeSet::new();
        found.retain(|one| one.trace.is_none_or(|trace| ids.insert(trace.id())));
        found.truncate(limit);
        found
    }

    /// Returns all records with this id. A numbered id is assumed to be this node's.
    pub fn find(&self, id: RequestId) -> Vec<DetailedRecord> {
        match id {
            RequestId::Trace(id) => self.kept(|one| one.trace.is_some_and(|trace| trace.id() == id)),
            RequestId::Numbered(_, number) => {
                let brief = || {
                    let recent = self.recent.lock();
                    let back = usize::try_from(recent.number.checked_sub(number)?).ok()?;
                    Some(DetailedRecord::new(number, *recent.records.iter().nth_back(back)?))
                };
                self.kept(|one| one.number == number).pop().or_else(brief).into_iter().collect()
            }
        }
    }

    fn kept(&self, is_wanted: impl Fn(&DetailedRecord) -> bool) -> Vec<DetailedRecord> {
        let kept = self.kept.lock();
        let all = kept.worst.iter().chain(&kept.slow).chain(&kept.named).chain(kept.retried.attempts());
        let mut found: Vec<_> = all.filter(|one| is_wanted(one)).copied().collect();
        drop(kept);
        found.sort_by_key(|one| one.number);
        found.dedup_by_key(|one| one.number);
        found
    }

    /// Adds a sample of the node's use of resources to the current interval of the time series.
    pub fn note_resources(&self, sample: &ActivityPoint) {
        self.recent.lock().tally.note_resources(sample);
    }

    /// Ends an interval of the time series at each tick, until cancelled. Ticks are aligned to the clock on all nodes.
    pub async fn tick(&self, node: NodeId, cancel: CancellationToken) {
        loop {
            let now_ms = kv_node_base::time::now_ms();
            let pause = tokio::time::sleep(Duration::from_millis(TICK_MS - now_ms % TICK_MS));
            let Some(()) = cancel.run_until_cancelled(pause).await else { return };
            let tally = std::mem::take(&mut self.recent.lock().tally);
            let heat = std::mem::take(&mut *self.heat.lock());
            self.history.lock().of(node.0).series.close(now_ms / TICK_MS, &tally, heat);
            self.queries.lock().close_tick();
            let kept = &mut *self.kept.lock();
            kept.retried.sweep(now_us(), kept.slow_us);
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::{NodeId, ShardId};
    use kv_proto::pb::v1::TraceContext;

    use super::*;

    fn answer(activity: &Activity, took_us: u32) {
        let record =
            Record { arrived: std::time::Instant::now(), took_us, shard: ShardId(2), call: "put", failure: "" };
        if let Some(wanted) = activity.note(record, RequestClass::Write, false) {
            activity.detail(DetailedRecord::new(wanted.number, record), wanted);
        }
    }

    #[test]
    fn the_slowest_request_outlasts_a_flood_and_a_fast_one_does_not() {
        let activity = Activity::new(&Config::default());
        answer(&activity, 100);
        let fast = RequestId::Numbered(NodeId(1), activity.recent(1)[0].number);
        answer(&activity, 900_000);
        assert_eq!((activity.find(fast)[0].record.took_us, activity.slowest(9).len()), (100, 1));
        (0..RECENT_MAX).for_each(|_| answer(&activity, 60_000));
        assert_eq!((activity.find(fast).len(), activity.slowest(1)[0].record.took_us), (0, 900_000));
    }

    #[test]
    fn quick_attempts_make_one_slow_request_and_quick_calls_of_a_trace_do_not() {
        let (activity, began_us) = (Activity::new(&Config::default()), now_us());
        let attempt = |id, after_ms: u64, failure| {
            let record =
                Record { arrived: std::time::Instant::now(), took_us: 1000, shard: ShardId(2), call: "put", failure };
            let wanted = activity.note(record, RequestClass::Write, true).unwrap();
            let (trace, began_us) = (Some(TraceContext::new(id, false)), began_us + after_ms * 1000);
            activity.detail(DetailedRecord { trace, began_us, ..DetailedRecord::new(wanted.number, record) }, wanted);
        };
        for (after_ms, failure) in [(0, "NO_LEADER"), (400, "NO_LEADER"), (800, ""), (2000, "")] {
            attempt(1, after_ms, failure);
        }
        (0..5000).for_each(|after_ms| attempt(2, after_ms, ""));
        let listed: Vec<_> = activity.slowest(9).iter().map(|one| (one.record.took_us, one.record.failure)).collect();
        assert_eq!((listed, activity.find(RequestId::Trace(1)).len()), (vec![(801_000, "")], 3));
    }

    #[test]
    fn requests_are_sampled_at_about_the_configured_ratio() {
        let taken = |one_in| {
            let mut sampler = Sampler::new(one_in);
            (1..=100_000).filter(|number| sampler.takes(*number)).count()
        };
        assert_eq!((taken(0), taken(1)), (0, 100_000));
        assert!((800..1200).contains(&taken(100)));
    }
}
