//! Statistics for INFO, SLOWLOG and LATENCY: per-command counters, the slow log, and the highest latency per second.
//!
//! Invariants: recording a successful command that is not slow takes no lock.

mod histogram;

use std::collections::{BTreeMap, VecDeque};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use kv_values::round::Lookups;
use parking_lot::Mutex;

use self::histogram::Histogram;
use crate::client::Client;
use crate::node::Node;

/// Counters are striped to avoid cache line contention between CPUs.
const STRIPES: usize = 8;
pub(crate) const SLOW_MAX: usize = 128;
const SECONDS_MAX: usize = 160;
/// The slow log truncates a command to this many words.
const LOGGED_WORDS_MAX: usize = 32;
const LOGGED_WORD_BYTES_MAX: usize = 128;
/// Limits the number of distinct error codes, because scripts can invent their own.
const ERROR_KINDS_MAX: usize = 128;

/// A counter that many connections increment concurrently.
#[derive(Default)]
pub(crate) struct StripedCounter([Padded; STRIPES]);

#[derive(Default)]
#[repr(align(64))]
struct Padded(AtomicU64);

impl StripedCounter {
    pub(crate) fn add(&self, client: u64, amount: u64) {
        if let Some(stripe) = self.0.get(client as usize % STRIPES) {
            stripe.0.fetch_add(amount, Relaxed);
        }
    }

    pub(crate) fn get(&self) -> u64 {
        self.0.iter().map(|stripe| stripe.0.load(Relaxed)).fold(0, u64::wrapping_add)
    }

    fn reset(&self) {
        self.0.iter().for_each(|stripe| stripe.0.store(0, Relaxed));
    }
}

/// The statistics of one command.
#[derive(Default)]
pub(crate) struct CommandStats {
    pub(crate) micros: StripedCounter,
    /// Calls that were rejected before execution.
    pub(crate) rejected: StripedCounter,
    pub(crate) failed: StripedCounter,
    /// Calls that ran and have no meaningful latency.
    pub(crate) untimed: StripedCounter,
    pub(crate) latencies: Histogram,
}

impl CommandStats {
    pub(crate) fn ran(&self, client: u64, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.micros.add(client, micros);
        self.latencies.record(client, micros);
    }

    pub(crate) fn count(&self) -> u64 {
        self.latencies.count() + self.untimed.get()
    }

    fn reset(&self) {
        [&self.micros, &self.rejected, &self.failed, &self.untimed].into_iter().for_each(StripedCounter::reset);
        self.latencies.reset();
    }
}

/// The traffic of all connections in one direction.
#[derive(Default)]
pub(crate) struct Traffic {
    pub(crate) bytes: StripedCounter,
    /// The number of reads or writes of a socket.
    pub(crate) transfers: StripedCounter,
}

impl Traffic {
    pub(crate) fn count(&self, client: u64, bytes: usize) {
        self.bytes.add(client, bytes as u64);
        self.transfers.add(client, 1);
    }
}

/// The totals of commands, input bytes and output bytes at one time, and their rates since the previous sample.
struct RateSample {
    at: Instant,
    totals: [u64; 3],
    per_second: [f64; 3],
}

impl RateSample {
    fn zero() -> Self {
        Self { at: Instant::now(), totals: [0; 3], per_second: [0.0; 3] }
    }
}

#[derive(Clone)]
pub(crate) struct SlowLogEntry {
    pub(crate) id: u64,
    /// Unix time in seconds.
    pub(crate) at: u64,
    pub(crate) took: Duration,
    pub(crate) words: Vec<Bytes>,
    /// The number of arguments, which `words` may not all have.
    pub(crate) arguments: usize,
    pub(crate) database: u32,
    /// The keyspace that the database was at the time.
    pub(crate) keyspace_id: Option<u32>,
    pub(crate) address: String,
    pub(crate) name: String,
}

#[derive(Default)]
pub(crate) struct LatencyLog {
    /// The slow log, newest first.
    pub(crate) slow: VecDeque<SlowLogEntry>,
    next_id: u64,
    /// Pairs of Unix time in seconds and that second's highest latency in milliseconds, oldest first.
    pub(crate) seconds: VecDeque<(u64, u64)>,
    pub(crate) worst_ms: u64,
}

pub(crate) struct Statistics {
    since: Instant,
    /// Indexed by command number.
    calls: Vec<OnceLock<Box<CommandStats>>>,
    pub(crate) connections: StripedCounter,
    pub(crate) rejected_connections: AtomicU64,
    pub(crate) input: Traffic,
    pub(crate) output: Traffic,
    pub(crate) hits: StripedCounter,
    pub(crate) misses: StripedCounter,
    pub(crate) expired_keys: AtomicU64,
    pub(crate) errors: Mutex<BTreeMap<String, u64>>,
    pub(crate) delays: Mutex<LatencyLog>,
    /// The highest memory usage that INFO has sampled.
    pub(crate) memory_peak: AtomicU64,
    /// The cached slow log threshold in microseconds, and the second of uptime at which it is refreshed.
    slow: (AtomicU64, AtomicU64),
    rates: Mutex<RateSample>,
}

pub(crate) fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

impl Statistics {
    pub(crate) fn new(commands: usize) -> Self {
        Self {
            since: Instant::now(),
            calls: (0..commands).map(|_| OnceLock::new()).collect(),
            connections: StripedCounter::default(),
            rejected_connections: AtomicU64::new(0),
            input: Traffic::default(),
            output: Traffic::default(),
            hits: StripedCounter::default(),
            misses: StripedCounter::default(),
            expired_keys: AtomicU64::new(0),
            errors: Mutex::default(),
            delays: Mutex::default(),
            memory_peak: AtomicU64::new(0),
            slow: Default::default(),
            rates: Mutex::new(RateSample::zero()),
        }
    }

    pub(crate) fn of(&self, command: usize) -> Option<&CommandStats> {
        Some(self.calls.get(command)?.get_or_init(Box::default))
    }

    /// Returns the number and statistics of each command that has been called.
    pub(crate) fn called(&self) -> impl Iterator<Item = (usize, &CommandStats)> {
        let known = self.calls.iter().enumerate().filter_map(|(number, calls)| Some((number, &**calls.get()?)));
        known.filter(|(_, calls)| calls.count() + calls.rejected.get() > 0)
    }

    /// Returns the total number of commands, and the commands, input bytes and output bytes per second since the
    /// previous sample.
    pub(crate) fn total_and_rates(&self) -> (u64, [f64; 3]) {
        let total = self.calls.iter().filter_map(OnceLock::get).map(|calls| calls.count()).sum::<u64>();
        let totals = [total, self.input.bytes.get(), self.output.bytes.get()];
        let sample = &mut *self.rates.lock();
        let seconds = sample.at.elapsed().as_secs_f64();
        if seconds >= 0.5 {
            for ((rate, before), now) in sample.per_second.iter_mut().zip(sample.totals).zip(totals) {
                *rate = now.saturating_sub(before) as f64 / seconds;
            }
            (sample.at, sample.totals) = (Instant::now(), totals);
        }
        (total, sample.per_second)
    }

    pub(crate) fn count_lookups(&self, client: u64, Lookups { hits, misses }: Lookups) {
        if hits > 0 {
            self.hits.add(client, hits);
        }
        if misses > 0 {
            self.misses.add(client, misses);
        }
    }

    pub(crate) fn error(&self, text: &str) {
        let kind = text.split(' ').next().filter(|kind| (1..32).contains(&kind.len()));
        let kind = kind.filter(|kind| kind.bytes().all(|byte| byte.is_ascii_uppercase())).unwrap_or("ERR");
        let mut errors = self.errors.lock();
        let kind = if errors.len() < ERROR_KINDS_MAX || errors.contains_key(kind) { kind } else { "ERR" };
        *errors.entry(kind.to_owned()).or_default() += 1;
    }

    /// Returns whether a command was slow. The threshold can change at runtime, so it is reread once per second.
    pub(crate) fn is_slow(&self, node: &dyn Node, now: Instant, took: Duration) -> bool {
        let (micros, until) = &self.slow;
        let second = now.duration_since(self.since).as_secs();
        if second >= until.load(Relaxed) {
            micros.store(u64::try_from(node.node_info().slow.as_micros()).unwrap_or(u64::MAX), Relaxed);
            until.store(second + 1, Relaxed);
        }
        took >= Duration::from_micros(micros.load(Relaxed))
    }

    pub(crate) fn note_slow(&self, client: &Client, database: u32, words: &[Bytes], took: Duration) {
        let at = unix_time().as_secs();
        let ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        let caller = client.caller();
        // If the client has lost its access, the database may have become another tenant's while the command ran.
        let keyspace_id = caller.keyspace_id(database).filter(|_| caller.permissions(database).is_ok());
        let arguments = words.len().saturating_sub(1);
        let words = shortened(words);
        let address = client.address.to_string();
        let name = client.state.lock().name.clone();
        let delays = &mut *self.delays.lock();
        delays.slow.push_front(SlowLogEntry {
            id: delays.next_id,
            at,
            took,
            words,
            arguments,
            database,
            keyspace_id,
            address,
            name,
        });
        delays.slow.truncate(SLOW_MAX);
        (delays.next_id, delays.worst_ms) = (delays.next_id + 1, delays.worst_ms.max(ms));
        match delays.seconds.back_mut() {
            Some((second, worst)) if *second == at => *worst = ms.max(*worst),
            Some(_) | None => delays.seconds.push_back((at, ms)),
        }
        if delays.seconds.len() > SECONDS_MAX {
            delays.seconds.pop_front();
        }
    }

    pub(crate) fn reset(&self) {
        self.called().for_each(|(_, calls)| calls.reset());
        let traffic = [&self.input, &self.output].into_iter().flat_map(|traffic| [&traffic.bytes, &traffic.transfers]);
        traffic.chain([&self.connections, &self.hits, &self.misses]).for_each(StripedCounter::reset);
        self.rejected_connections.store(0, Relaxed);
        self.expired_keys.store(0, Relaxed);
        *self.rates.lock() = RateSample::zero();
        self.errors.lock().clear();
    }
}

fn shortened(words: &[Bytes]) -> Vec<Bytes> {
    let kept = if words.len() > LOGGED_WORDS_MAX { LOGGED_WORDS_MAX - 1 } else { words.len() };
    let short = |word: &Bytes| match word.split_at_checked(LOGGED_WORD_BYTES_MAX) {
        Some((head, rest @ [_, ..])) => [head, format!("... ({} more bytes)", rest.len()).as_bytes()].concat().into(),
        Some(_) | None => Bytes::copy_from_slice(word),
    };
    let more = (kept < words.len()).then(|| omitted_arguments(words.len() - kept));
    words.iter().take(kept).map(short).chain(more).collect()
}

/// Returns the word with which Redis ends a shortened entry of its slow log.
pub(crate) fn omitted_arguments(count: usize) -> Bytes {
    format!("... ({count} more arguments)").into()
}
