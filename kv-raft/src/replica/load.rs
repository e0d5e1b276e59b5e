//! Estimates each replica's CPU load and finds its hot keys.
//!
//! Reads and writes increment per-replica counters. Every few seconds, the node divides its CPU time among the replicas
//! by those counters, and updates moving averages with time constants of one and ten minutes. While a replica is busy,
//! every 64th accessed key is offered to a reservoir sample that covers about the last minute.
//!
//! Invariants: requests touch no state that replicas share; keys are copied only while the replica is busy.
//!
//! Not here: choosing a split key from the sample (`split_point`); rebalancing and splitting by load (kv-node,
//! `cluster::controller`); node totals (`metrics`).

mod split_point;

use std::iter::zip;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use openraft::EntryPayload;
use parking_lot::Mutex;

use self::split_point::KeyAccess;
pub use self::split_point::{NoSplitPoint, SplitRules};
use super::Replica;
use crate::command::{Command, EncodedCommand};
use crate::data_engine::accesses;
use crate::types::{Entry, ReplicaLoad};

// The cost model, in nanoseconds of CPU time. Puts and gets are calibrated for 256 clients (9.7 us across three nodes,
// and 4.5 us; see docs/performance.md), and the rest in proportion with `kvctl bench`. If the node's CPU time is known,
// only the ratios matter.

/// The leader's cost per command, excluding its keys.
const LEAD: u64 = 4000;

/// A follower's cost per command, half of the leader's.
const FOLLOW: u64 = 2000;

/// The cost per read request, excluding its keys.
const READ: u64 = 3500;

/// The cost per key. A key in a batch or page costs a quarter of a request of its own.
const KEY: u64 = 1000;

/// The cost per KiB. A 4 KiB value doubles the cost of a put or get.
const KIBIBYTE: u64 = 1500;

/// An allowance for a node's baseline CPU usage, which covers a thousand hibernated replicas.
const OWN_CORES: f64 = 0.02;

/// The maximum factor by which the modelled costs are scaled up. A single client's put costs thirty times as much as
/// one under load. The excess counts as node overhead, such as forwarding, or the only request in a minute would be
/// charged for all of it.
const COST_SCALE_MAX: f64 = 50.0;

const MINUTE: Duration = Duration::from_secs(60);
const TEN_MINUTES: Duration = Duration::from_secs(600);

/// An idle replica's load is reset once its ten-minute average is below this many cores.
const FORGOTTEN_CORES: f64 = 1e-4;

/// Keys are sampled above this load. Below it, a shard is not worth splitting for load, even on a small node.
const BUSY_CORES: f64 = 0.02;

/// One in this many keys is offered to the sample. A busy shard accesses tens of thousands per second.
const SAMPLE_EVERY: u64 = 64;

/// The sample size, which estimates a share of one half to within a tenth.
const SAMPLES: usize = 128;

/// The minimum sample size for reporting hot keys or a split point.
const SAMPLES_MIN: usize = 32;

/// How often a key can appear in the sample by chance, even among a thousand equally busy keys.
const CHANCE: usize = 5;

/// The maximum number of hot keys reported.
const BUSIEST: usize = 5;

/// The load of one replica.
#[derive(Default)]
pub(super) struct Load {
    counts: Counts,
    /// Whether keys are being sampled.
    is_busy: AtomicBool,
    /// The number of keys accessed while sampling.
    touched: AtomicU64,
    sample: Mutex<Sample>,
    recent: Mutex<ReplicaLoad>,
}

/// The work since the last measurement. It has its own cache line, because every request reads the neighbouring fields.
#[derive(Default)]
#[repr(align(64))]
struct Counts {
    writes: AtomicU64,
    reads: AtomicU64,
    bytes: AtomicU64,
    nanos: AtomicU64,
}

/// A replica's work in one interval.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Work {
    writes: u64,
    reads: u64,
    bytes: u64,
    /// The CPU time according to the cost model.
    nanos: u64,
}

impl Work {
    fn led(commands: usize, keys: usize, bytes: usize) -> Self {
        let writes = wide(commands);
        let bytes = wide(bytes);
        Self { writes, bytes, reads: 0, nanos: writes * LEAD + wide(keys) * KEY + bytes * KIBIBYTE / 1024 }
    }

    fn followed(commands: usize, bytes: usize) -> Self {
        Self { nanos: wide(commands) * FOLLOW + wide(bytes) * KIBIBYTE / 1024, ..Self::default() }
    }

    fn read(keys: usize, bytes: usize) -> Self {
        let bytes = wide(bytes);
        Self { reads: 1, bytes, writes: 0, nanos: READ + wide(keys) * KEY + bytes * KIBIBYTE / 1024 }
    }
}

fn wide(count: usize) -> u64 {
    u64::try_from(count).unwrap_or(u64::MAX)
}

impl Counts {
    fn add(&self, work: Work) {
        let counts = [&self.writes, &self.reads, &self.bytes, &self.nanos];
        for (count, more) in zip(counts, [work.writes, work.reads, work.bytes, work.nanos]) {
            if more > 0 {
                count.fetch_add(more, Ordering::Relaxed);
            }
        }
    }

    /// Returns the counters and resets them.
    fn take(&self) -> Work {
        if self.nanos.load(Ordering::Relaxed) == 0 {
            return Work::default();
        }
        let take = |count: &AtomicU64| count.swap(0, Ordering::Relaxed);
        Work {
            writes: take(&self.writes),
            reads: take(&self.reads),
            bytes: take(&self.bytes),
            nanos: take(&self.nanos),
        }
    }
}

/// Returns the decay factor of a moving average over an interval.
fn kept(over: Duration, constant: Duration) -> f64 {
    (-over.as_secs_f64() / constant.as_secs_f64()).exp()
}

/// Returns a moving average after an interval at `rate`.
fn follow(average: f64, rate: f64, kept: f64) -> f64 {
    rate + (average - rate) * kept
}

/// Returns the load after an interval with this work and CPU usage.
fn after(before: ReplicaLoad, work: Work, cores: f64, over: Duration) -> ReplicaLoad {
    let short = kept(over, MINUTE);
    let long = kept(over, TEN_MINUTES);
    let rate = |count: u64| count as f64 / over.as_secs_f64();
    let load = ReplicaLoad {
        writes: follow(before.writes, rate(work.writes), short),
        reads: follow(before.reads, rate(work.reads), short),
        bytes: follow(before.bytes, rate(work.bytes), short),
        cores: follow(before.cores, cores, short),
        cores_long: follow(before.cores_long, cores, long),
    };
    let is_over = work == Work::default() && load.cores_long < FORGOTTEN_CORES;
    if is_over { ReplicaLoad::default() } else { load }
}

/// Returns each replica's CPU usage in cores. Without the node's CPU time, it uses the cost model unscaled.
fn shares(work: &[Work], over: Duration, cpu_time: Option<Duration>) -> Vec<f64> {
    let by_costs = |work: &Work| Duration::from_nanos(work.nanos).as_secs_f64() / over.as_secs_f64();
    let all: f64 = work.iter().map(by_costs).sum();
    let scale = cpu_time.map_or(1.0, |cpu_time| {
        let taken = cpu_time.as_secs_f64() / over.as_secs_f64() - OWN_CORES;
        (taken.max(0.0) / all).min(COST_SCALE_MAX)
    });
    work.iter().map(|work| by_costs(work) * scale).collect()
}

/// Updates the load of all replicas for the interval `over`. Returns the moving average of the node's CPU usage, whose
/// previous value is `before`.
pub(super) fn measure(replicas: &[Arc<Replica>], over: Duration, cpu_time: Option<Duration>, before: f64) -> f64 {
    if over.is_zero() {
        return before;
    }
    let work: Vec<Work> = replicas.iter().map(|replica| replica.load.counts.take()).collect();
    let shares = shares(&work, over, cpu_time);
    let all = cpu_time.map_or_else(|| shares.iter().sum(), |cpu_time| cpu_time.as_secs_f64() / over.as_secs_f64());
    for (replica, (work, cores)) in zip(replicas, zip(work, shares)) {
        replica.load.measured(work, cores, over);
    }
    follow(before, all, kept(over, MINUTE))
}

impl Load {
    fn measured(&self, work: Work, cores: f64, over: Duration) {
        let load = {
            let mut recent = self.recent.lock();
            if work == Work::default() && *recent == ReplicaLoad::default() {
                return;
            }
            *recent = after(*recent, work, cores, over);
            *recent
        };
        // Start sampling immediately, and continue while the average stays high.
        let is_busy = cores.max(load.cores) > BUSY_CORES;
        self.is_busy.store(is_busy, Ordering::Relaxed);
        let mut sample = self.sample.lock();
        if is_busy { sample.age(kept(over, MINUTE)) } else { *sample = Sample::default() }
    }

    /// Returns the recent load, or `None` if it is zero.
    pub(super) fn recent(&self) -> Option<ReplicaLoad> {
        Some(*self.recent.lock()).filter(|load| *load != ReplicaLoad::default())
    }

    /// Counts `keys` accesses and samples some of them. `access` returns one by its index.
    fn touch(&self, keys: usize, access: impl Fn(usize) -> Option<KeyAccess>) {
        if !self.is_busy.load(Ordering::Relaxed) {
            return;
        }
        let before = self.touched.fetch_add(wide(keys), Ordering::Relaxed);
        let first = usize::try_from(before.next_multiple_of(SAMPLE_EVERY) - before).unwrap_or(usize::MAX);
        for position in (first..keys).step_by(SAMPLE_EVERY as usize) {
            self.sample.lock().offer(rand::random(), || access(position));
        }
    }
}

/// A reservoir sample of recently accessed keys.
#[derive(Default)]
struct Sample {
    keys: Vec<KeyAccess>,
    /// The number of keys offered, decayed over time.
    offered: f64,
}

impl Sample {
    /// Offers a key, given a random number between 0 and 1 (Vitter's algorithm R).
    fn offer(&mut self, drawn: f64, key: impl FnOnce() -> Option<KeyAccess>) {
        self.offered += 1.0;
        let slot = if self.keys.len() < SAMPLES { self.keys.len() } else { (drawn * self.offered) as usize };
        if slot >= SAMPLES {
            return;
        }
        let Some(key) = key() else { return };
        match self.keys.get_mut(slot) {
            Some(old) => *old = key,
            None => self.keys.push(key),
        }
    }

    fn age(&mut self, kept: f64) {
        self.offered = (self.offered * kept).max(self.keys.len() as f64);
    }
}

/// Returns each distinct key of a sorted sample with its count.
fn counted(keys: &[Bytes]) -> impl Iterator<Item = (&Bytes, usize)> {
    keys.chunk_by(|left, right| left == right).filter_map(|same| Some((same.first()?, same.len())))
}

/// Returns the keys of a sorted sample that are too frequent for chance, with their shares, most frequent first.
fn busiest(keys: &[Bytes]) -> Vec<(Bytes, f64)> {
    if keys.len() < SAMPLES_MIN {
        return Vec::new();
    }
    let mut found: Vec<(&Bytes, usize)> = counted(keys).filter(|(_, count)| *count > CHANCE).collect();
    found.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
    found.into_iter().take(BUSIEST).map(|(key, count)| (key.clone(), count as f64 / keys.len() as f64)).collect()
}

/// Returns the access at `position` among all keys that `commands` read and write.
fn access_at(commands: &[EncodedCommand], mut position: usize) -> Option<KeyAccess> {
    for command in commands {
        if let Some(rest) = position.checked_sub(command.keys()) {
            position = rest;
            continue;
        }
        let command = Command::decode(command.as_bytes()).ok()?;
        let (key, _) = accesses(&command).nth(position)?;
        return Some(KeyAccess::among(key, accesses(&command).map(|(key, _)| key)));
    }
    None
}

impl Replica {
    /// Returns the replica's recent load, or `None` if it is zero.
    #[must_use]
    pub fn load(&self) -> Option<ReplicaLoad> {
        self.load.recent()
    }

    /// Returns whether the replica's load in about the last minute is worth reporting.
    pub(super) fn has_load(&self) -> bool {
        self.load.recent.lock().cores >= FORGOTTEN_CORES
    }

    /// Returns the encoded hot keys, hottest first, each with its share of all accesses. Empty unless the replica is
    /// busy and some keys stand out.
    #[must_use]
    pub fn busiest_keys(&self) -> Vec<(Bytes, f64)> {
        busiest(&self.sampled().into_iter().map(|access| access.key).collect::<Vec<_>>())
    }

    /// Returns an encoded key with about half of the accesses on each side, if a split there would spread the load.
    pub fn middle_by_load(&self, rules: SplitRules) -> Result<Bytes, NoSplitPoint> {
        split_point::choose(&self.sampled(), rules)
    }

    /// Returns the sampled accesses, sorted by key.
    fn sampled(&self) -> Vec<KeyAccess> {
        let mut keys = self.load.sample.lock().keys.clone();
        if keys.is_empty() {
            return keys;
        }
        // Drop the keys that a split has moved to another shard.
        let Ok(view) = self.view() else { return Vec::new() };
        keys.retain(|access| view.range().contains(&access.key));
        keys.sort_unstable();
        keys
    }

    /// Counts a read request. `keys` holds its keys or the start key of a scan, and `found` is the number of results.
    pub fn count_read(&self, keys: &[Bytes], found: usize, bytes: usize) {
        let touched = keys.len().max(found);
        self.load.counts.add(Work::read(touched, bytes));
        self.load.touch(touched, |position| {
            let key = keys.get(position.checked_rem(keys.len())?)?;
            Some(KeyAccess::among(key, keys.iter().map(|key| &key[..])))
        });
    }

    /// Counts the commands of an entry that was applied here as leader.
    pub(super) fn count_led(&self, commands: &[EncodedCommand]) {
        self.context.metrics.proposals.inc();
        self.context.metrics.commands.inc_by(wide(commands.len()));
        let keys = commands.iter().map(EncodedCommand::keys).sum();
        let bytes = commands.iter().map(EncodedCommand::bytes).sum();
        self.load.counts.add(Work::led(commands.len(), keys, bytes));
        self.load.touch(keys, |position| access_at(commands, position));
    }

    /// Counts entries that a leader sent.
    pub(super) fn count_followed(&self, entries: &[Entry], bytes: usize) {
        let commands = entries.iter().map(|entry| match &entry.payload {
            EntryPayload::Normal(batch) => batch.count(),
            EntryPayload::Blank | EntryPayload::Membership(_) => 0,
        });
        self.load.counts.add(Work::followed(commands.sum(), bytes));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Operation;

    const TICK: Duration = Duration::from_secs(5);

    /// The load after so many seconds at a rate of puts, with one core busy.
    fn run(mut load: ReplicaLoad, seconds: u64, puts: u64, cores: f64) -> ReplicaLoad {
        for _ in 0..seconds / TICK.as_secs() {
            let work = Work::led(usize::try_from(puts * TICK.as_secs()).unwrap(), 0, 0);
            load = after(load, work, cores, TICK);
        }
        load
    }

    fn is_near(left: f64, right: f64) -> bool {
        (left - right).abs() <= right.abs() * 1e-6 + 1e-9
    }

    #[test]
    fn averages_follow_a_change_within_one_and_ten_minutes() {
        let risen = run(ReplicaLoad::default(), 60, 1000, 1.0);
        assert!(is_near(risen.writes, 1000.0 * (1.0 - (-1.0_f64).exp())), "{risen:?}");
        assert!(is_near(risen.cores, 1.0 - (-1.0_f64).exp()) && is_near(risen.cores_long, 1.0 - (-0.1_f64).exp()));
        let at_once = after(ReplicaLoad::default(), Work::led(60_000, 0, 0), 1.0, MINUTE);
        assert!(is_near(at_once.writes, risen.writes), "how often it is measured does not matter");
        let settled = run(risen, 7200, 1000, 1.0);
        assert!((settled.writes - 1000.0).abs() < 1.0 && (settled.cores_long - 1.0).abs() < 0.01, "{settled:?}");
        assert!(run(settled, 60, 0, 0.0).cores > 0.3);
        assert_eq!(run(settled, 7200, 0, 0.0), ReplicaLoad::default(), "what is over is forgotten");
        assert_ne!(run(ReplicaLoad::default(), 10, 1, 1e-6), ReplicaLoad::default(), "a little is something");
    }

    #[test]
    fn cpu_time_is_attributed_in_proportion_to_cost() {
        let (puts, gets) = (Work::led(1000, 1000, 160_000), Work { nanos: 1000 * 4700, ..Work::default() });
        let second = Duration::from_secs(1);
        let [writer, reader, idle] = shares(&[puts, gets, Work::default()], second, Some(second / 5))[..] else {
            unreachable!("as many shares as replicas")
        };
        assert!(writer > reader && reader > 0.0 && idle == 0.0);
        assert!(
            is_near(writer + reader, 0.2 - OWN_CORES),
            "also where things cost many times what they do at full speed"
        );
        let many = Work { nanos: 3_000_000_000, ..Work::default() };
        assert!(is_near(shares(&[many, many], second, Some(second * 2)).iter().sum(), 2.0 - OWN_CORES));
        assert_eq!(shares(&[puts], second, Some(second / 100)), [0.0], "a node at rest takes that for itself");
        let lone = shares(&[Work::read(1, 100), Work::default()], second, Some(second * 2));
        assert!(lone.iter().sum::<f64>() < 0.001, "one request does not cost what the node does beside: {lone:?}");
        assert!(is_near(shares(&[many], second, None).iter().sum(), 3.0), "by costs alone where nobody tells the time");
        assert!(Work::led(1, 100, 16_000).nanos > 10 * Work::led(1, 1, 160).nanos, "a batch is no single put");
        assert!(Work::followed(1, 160).nanos < Work::led(1, 1, 160).nanos);
    }

    fn alone(key: &str) -> KeyAccess {
        KeyAccess::among(key.as_bytes(), std::iter::empty())
    }

    fn keys(named: &[(&'static str, usize)]) -> Vec<Bytes> {
        let mut keys: Vec<Bytes> =
            named.iter().flat_map(|(key, count)| vec![Bytes::from_static(key.as_bytes()); *count]).collect();
        keys.sort_unstable();
        keys
    }

    #[test]
    fn the_busiest_keys_come_first_and_rarely_sampled_keys_are_ignored() {
        let found = busiest(&keys(&[("a", 5), ("b", 10), ("c", 65)]));
        assert_eq!(found, [("c".into(), 65.0 / 80.0), ("b".into(), 10.0 / 80.0)]);
        assert!(busiest(&keys(&[("a", 31)])).is_empty());
    }

    #[test]
    fn a_sample_covers_about_the_last_minute() {
        let mut sample = Sample::default();
        let drawn = |round: u64| f64::from(u32::try_from(round * 2_654_435_761 % (1 << 32)).unwrap()) / 4_294_967_296.0;
        let mut second = |key: &'static str, round: u64| {
            for offer in 0..500 {
                sample.offer(drawn(round * 500 + offer), || Some(alone(key)));
            }
            sample.age(kept(Duration::from_secs(1), MINUTE));
            sample.keys.iter().filter(|sampled| sampled.key == key).count()
        };
        assert_eq!((0..300).map(|round| second("old", round)).max(), Some(SAMPLES));
        assert!(second("new", 300) < SAMPLES / 8, "a second does not outweigh the minute before it");
        let after_a_minute = (301..360).map(|round| second("new", round)).last().unwrap();
        assert!((SAMPLES / 2..SAMPLES * 3 / 4).contains(&after_a_minute), "{after_a_minute}");
        assert!((360..600).map(|round| second("new", round)).last().unwrap() > SAMPLES * 9 / 10);
    }

    #[test]
    fn keys_are_copied_only_while_the_replica_is_busy_and_then_every_64th() {
        let load = Load::default();
        let touch = |keys| load.touch(keys, |position| Some(alone(&position.to_string())));
        let sampled = || load.sample.lock().keys.iter().map(|access| access.key.clone()).collect::<Vec<_>>();
        touch(1000);
        assert!(sampled().is_empty());
        load.measured(Work::led(1, 1, 1), 1.2 * BUSY_CORES, TICK);
        (0..64).for_each(|_| touch(1));
        assert_eq!(sampled(), ["0"]);
        touch(130);
        assert_eq!(sampled(), ["0", "0", "64", "128"]);
        load.measured(Work::led(1, 1, 1), 0.0, TICK);
        assert!(sampled().is_empty() && load.recent().is_some());
    }

    #[test]
    fn an_operation_index_across_commands_maps_to_its_key() {
        let command = |keys: &[&'static str]| {
            let operations = keys.iter().map(|key| Operation::Delete { key: key.as_bytes() }).collect();
            EncodedCommand::new(&Command { session: None, conditions: Vec::new(), operations })
        };
        let commands = [command(&["a"]), command(&[]), command(&["b", "c"])];
        let found: Vec<_> = (0..4).map(|position| access_at(&commands, position)).collect();
        let pair = |key: &str| Some(KeyAccess::among(key.as_bytes(), ["b", "c"].map(str::as_bytes).into_iter()));
        assert_eq!(found, [Some(alone("a")), pair("b"), pair("c"), None]);
    }
}
