//! Statistics for INFO, SLOWLOG and LATENCY: per-command counters, the slow log, and the highest latency per second.
//!
//! Invariants: recording a successful command that is not slow takes no lock.

use std::collections::{BTreeMap, VecDeque};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::client::Client;
use crate::node::Node;

/// Counters are striped to avoid cache line contention between CPUs.
const STRIPES: usize = 8;
/// Histogram buckets are powers of two of microseconds. The last one is unbounded.
const BUCKETS: usize = 25;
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
    buckets: [StripedCounter; BUCKETS],
}

impl CommandStats {
    pub(crate) fn ran(&self, client: u64, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        self.micros.add(client, micros);
        let bucket = (u64::BITS - micros.saturating_sub(1).leading_zeros()) as usize;
        self.buckets.get(bucket.min(BUCKETS - 1)).iter().for_each(|bucket| bucket.add(client, 1));
    }

    pub(crate) fn count(&self) -> u64 {
        self.buckets.iter().map(StripedCounter::get).sum()
    }

    /// Returns the cumulative histogram as pairs of an upper bound in microseconds and a call count.
    pub(crate) fn histogram(&self) -> Vec<(u64, u64)> {
        let filled = self.buckets.iter().map(StripedCounter::get).enumerate().filter(|(_, count)| *count > 0);
        let summed = filled.scan(0, |sum, (power, count)| {
            *sum += count;
            Some((1 << power, *sum))
        });
        summed.collect()
    }

    pub(crate) fn reset(&self) {
        self.buckets.iter().chain([&self.micros, &self.rejected, &self.failed]).for_each(StripedCounter::reset);
    }
}

#[derive(Clone)]
pub(crate) struct SlowLogEntry {
    pub(crate) id: u64,
    /// Unix time in seconds.
    pub(crate) at: u64,
    pub(crate) took: Duration,
    pub(crate) words: Vec<Bytes>,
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
    pub(crate) bytes_in: StripedCounter,
    pub(crate) bytes_out: StripedCounter,
    pub(crate) errors: Mutex<BTreeMap<String, u64>>,
    pub(crate) delays: Mutex<LatencyLog>,
    /// The highest memory usage that INFO has sampled.
    pub(crate) memory_peak: AtomicU64,
    /// The cached slow log threshold in microseconds, and the second of uptime at which it is refreshed.
    slow: (AtomicU64, AtomicU64),
    /// The time, command total and commands per second at the last rate sample.
    rate: Mutex<(Instant, u64, u64)>,
}

pub(crate) fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

impl Statistics {
    pub(crate) fn new(commands: usize) -> Self {
        let since = Instant::now();
        let calls = (0..commands).map(|_| OnceLock::new()).collect();
        let (connections, bytes_in, bytes_out, errors, delays, memory_peak, slow) = Default::default();
        Self {
            since,
            calls,
            connections,
            bytes_in,
            bytes_out,
            errors,
            delays,
            memory_peak,
            slow,
            rate: Mutex::new((since, 0, 0)),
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

    /// Returns the total number of commands, and the rate per second since the previous sample.
    pub(crate) fn total_and_rate(&self) -> (u64, u64) {
        let total = self.called().map(|(_, calls)| calls.count()).sum::<u64>();
        let mut rate = self.rate.lock();
        let seconds = rate.0.elapsed().as_secs_f64();
        if seconds >= 0.5 {
            *rate = (Instant::now(), total, (total.saturating_sub(rate.1) as f64 / seconds) as u64);
        }
        (total, rate.2)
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

    pub(crate) fn note_slow(&self, client: &Client, words: &[Bytes], took: Duration) {
        let at = unix_time().as_secs();
        let ms = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        let words = shortened(words);
        let address = client.address.to_string();
        let name = client.state.lock().name.clone();
        let delays = &mut *self.delays.lock();
        delays.slow.push_front(SlowLogEntry { id: delays.next_id, at, took, words, address, name });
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
        [&self.connections, &self.bytes_in, &self.bytes_out].into_iter().for_each(StripedCounter::reset);
        self.errors.lock().clear();
    }
}

fn shortened(words: &[Bytes]) -> Vec<Bytes> {
    let kept = if words.len() > LOGGED_WORDS_MAX { LOGGED_WORDS_MAX - 1 } else { words.len() };
    let short = |word: &Bytes| match word.split_at_checked(LOGGED_WORD_BYTES_MAX) {
        Some((head, rest @ [_, ..])) => [head, format!("... ({} more bytes)", rest.len()).as_bytes()].concat().into(),
        Some(_) | None => Bytes::copy_from_slice(word),
    };
    let more = (kept < words.len()).then(|| format!("... ({} more arguments)", words.len() - kept).into());
    words.iter().take(kept).map(short).chain(more).collect()
}
