//! A load generator for RESP servers. It shares CPUs with them, so a pipeline costs only one write, usually one read,
//! and one clock reading, with no timer or allocation.
//!
//! Invariants:
//! - a client sends its next pipeline when the previous one completes; a command's latency is that of its whole
//!   pipeline;
//! - throughput and latency are counted as in kv-load; failures also count during the warm-up.
//!
//! Not here: checking replies (connection).

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use kv_load::process::usage;
use kv_load::{Cost, Kind, Report, Stats};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use super::connection::{Connection, Expected, REPLY_TIMEOUT};
use super::loads::{Command, HASH, LIST, Load, SORTED_SET};
use crate::rounds::Rounds;
use crate::shapes::{KEY_BYTES, KEYS, VALUE_BYTES};

/// The size of the random pool that values are sliced from. It equals kv-load's, so that the values compress no better
/// than those sent over gRPC.
const POOL_BYTES: usize = 1 << 20;
/// Keys written at once while loading.
const FILL_KEYS: usize = 500;

/// The servers that receive a load.
#[derive(Debug)]
pub(super) struct RespTarget {
    /// Assigned to clients round-robin.
    pub(super) addresses: Vec<String>,
    /// The processes whose CPU time is measured.
    pub(super) pids: Vec<u32>,
    /// If nonzero, each pipeline ends with a `WAIT` for this many replicas.
    pub(super) replicas: usize,
}

/// State shared by all clients of a round.
struct Shared {
    load: Load,
    measured_from: Instant,
    end: Instant,
    /// Shared, because one histogram per client would not fit in the CPU caches.
    stats: Mutex<Stats>,
}

struct Client {
    connection: Connection,
    pool: Arc<[u8]>,
    random: SmallRng,
    /// The argument and expected reply of `WAIT`.
    wait: Option<(String, i64)>,
}

/// Writes every key, field or member once, and waits until `replicas` replicas have it.
pub(super) async fn fill(address: &str, replicas: usize, command: Command) -> Result<()> {
    let mut client = Client::open(address, replicas, pool(0), 0).await?;
    for first in (0..KEYS.get()).step_by(FILL_KEYS) {
        // One command for many keys, because Kvrocks syncs after each command of a pipeline.
        let mut words: Vec<&[u8]> = match command {
            Command::Set => vec![b"MSET"],
            Command::SetField => vec![b"HSET", HASH.as_bytes()],
            Command::SetScore => vec![b"ZADD", SORTED_SET.as_bytes()],
            Command::Get | Command::Push => return Ok(()),
        };
        let offsets =
            (first..KEYS.get()).take(FILL_KEYS).map(|number| (number, client.random.random_range(0..POOL_BYTES)));
        let items: Vec<_> = offsets.map(|(number, at)| (key(number), key(at as u64), at)).collect();
        for (key, [_, score @ ..], at) in &items {
            let value = client.pool.get(*at..at + VALUE_BYTES).unwrap_or_default();
            words.extend(if command == Command::SetScore { [score.as_slice(), key] } else { [key.as_slice(), value] });
        }
        client.connection.push(&words);
        let answered = timeout(REPLY_TIMEOUT, client.exchange(command, 1)).await;
        if let Some((_, failure)) = answered.with_context(|| format!("{address} does not reply"))?? {
            return Err(anyhow!("{address} replied with {failure}"));
        }
    }
    Ok(())
}

/// Runs one round of a load. Each round draws different keys. Fails if a connection fails.
pub(super) async fn run(load: &Load, target: &RespTarget, rounds: Rounds, round: u64) -> Result<Report> {
    let seed = 1_000_000 * round;
    let pool = pool(seed);
    let mut clients = Vec::new();
    for (seed, address) in (seed..).zip(target.addresses.iter().cycle().take(load.clients)) {
        clients.push(Client::open(address, target.replicas, Arc::clone(&pool), seed).await?);
    }
    let measured_from = Instant::now() + rounds.warm_up;
    let end = measured_from + rounds.duration;
    let shared = Arc::new(Shared { load: *load, measured_from, end, stats: Mutex::default() });
    let mut tasks: JoinSet<_> = clients.into_iter().map(|client| client.run(Arc::clone(&shared))).collect();
    let cost = cost(&shared, &target.pids).await?;
    while let Some(ended) = timeout_at(end + REPLY_TIMEOUT, tasks.join_next()).await.context("a client got no reply")? {
        ended??;
    }
    let kind = if load.command == Command::Get { Kind::Get } else { Kind::Put };
    let results = [(kind, std::mem::take(&mut *shared.stats()))].into();
    Ok(Report { seconds: rounds.duration.as_secs_f64(), results, cost, unsent: 0, keys: KEYS.get() })
}

/// Returns the CPU time used during the measurement period.
async fn cost(shared: &Shared, pids: &[u32]) -> Result<Cost> {
    sleep_until(shared.measured_from).await;
    let (own_before, servers_before) = spent(pids)?;
    sleep_until(shared.end).await;
    let (own, servers) = spent(pids)?;
    let nodes = Some(servers.saturating_sub(servers_before));
    Ok(Cost { own: own.saturating_sub(own_before), nodes, resident: Vec::new() })
}

/// Returns the CPU time of this process, and the total of `pids`.
fn spent(pids: &[u32]) -> Result<(Duration, Duration)> {
    let servers = pids.iter().map(|pid| Ok(usage(&pid.to_string())?.processor)).sum::<Result<_>>()?;
    Ok((usage("self")?.processor, servers))
}

fn pool(seed: u64) -> Arc<[u8]> {
    let mut random = SmallRng::seed_from_u64(seed);
    (0..POOL_BYTES + VALUE_BYTES).map(|_| random.random_range(b' '..=b'~')).collect()
}

/// Like [`kv_load::key`], but without an allocation.
fn key(mut number: u64) -> [u8; KEY_BYTES] {
    let mut key = [b'k'; KEY_BYTES];
    for place in key.iter_mut().skip(1).rev() {
        *place = b'0' + u8::try_from(number % 10).unwrap_or(0);
        number /= 10;
    }
    key
}

impl Client {
    async fn open(address: &str, replicas: usize, pool: Arc<[u8]>, seed: u64) -> Result<Self> {
        let wait = (replicas > 0).then_some((replicas.to_string(), i64::try_from(replicas)?));
        Ok(Self { connection: Connection::open(address).await?, pool, random: SmallRng::seed_from_u64(seed), wait })
    }

    async fn run(mut self, shared: Arc<Shared>) -> Result<()> {
        let Load { command, pipeline, .. } = shared.load;
        let mut sent = Instant::now();
        while sent < shared.end {
            for _ in 0..pipeline {
                let number = self.random.random_range(0..KEYS.get());
                self.push(command, number);
            }
            let failed = self.exchange(command, pipeline).await?;
            let now = Instant::now();
            shared.record(failed, sent, now);
            sent = now;
        }
        Ok(())
    }

    fn push(&mut self, command: Command, number: u64) {
        let at = self.random.random_range(0..POOL_BYTES);
        let value = self.pool.get(at..at + VALUE_BYTES).unwrap_or_default();
        match command {
            Command::Set => self.connection.push(&[b"SET", &key(number), value]),
            Command::Get => self.connection.push(&[b"GET", &key(number)]),
            Command::Push => self.connection.push(&[b"LPUSH", LIST.as_bytes(), value]),
            Command::SetField => self.connection.push(&[b"HSET", HASH.as_bytes(), &key(number), value]),
            Command::SetScore => {
                let [_, score @ ..] = key(at as u64);
                self.connection.push(&[b"ZADD", SORTED_SET.as_bytes(), &score, &key(number)]);
            }
        }
    }

    /// Sends the `count` buffered commands. If any fail, returns their number and the first error.
    async fn exchange(&mut self, command: Command, count: u64) -> Result<Option<(u64, String)>> {
        if let Some((replicas, _)) = &self.wait {
            self.connection.push(&[b"WAIT", replicas.as_bytes(), b"0"]);
        }
        self.connection.send().await?;
        let expected = match command {
            Command::Set => Expected::Ok,
            Command::Get => Expected::Value,
            Command::Push => Expected::AtLeast(1),
            Command::SetField | Command::SetScore => Expected::AtLeast(0),
        };
        let mut failed = None;
        for _ in 0..count {
            if let Err(failure) = self.connection.verdict(expected).await? {
                failed.get_or_insert((0, failure)).0 += 1;
            }
        }
        if let Some((_, replicas)) = self.wait
            && let Err(failure) = self.connection.verdict(Expected::AtLeast(replicas)).await?
        {
            failed.get_or_insert((0, failure)).0 = count;
        }
        Ok(failed)
    }
}

impl Shared {
    fn stats(&self) -> MutexGuard<'_, Stats> {
        self.stats.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds one pipeline.
    fn record(&self, failed: Option<(u64, String)>, sent: Instant, now: Instant) {
        let mut stats = self.stats();
        let mut done = self.load.pipeline;
        if let Some((count, failure)) = failed {
            done -= count;
            stats.failed += count;
            stats.failure.get_or_insert(failure);
        }
        if sent < self.measured_from || done == 0 {
            return;
        }
        let micros = u64::try_from((now - sent).as_micros()).unwrap_or(u64::MAX);
        stats.latency.saturating_record_n(micros.max(1), done);
        if now <= self.end {
            stats.done += done;
            stats.keys += done;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::measurements::redis::loads::LOADS;

    #[test]
    fn the_keys_are_those_that_go_over_grpc() {
        for number in [0, 42, KEYS.get() - 1] {
            assert_eq!(key(number).as_slice(), &*kv_load::key(number, KEY_BYTES));
        }
    }

    #[test]
    fn failures_count_at_any_time_and_successes_in_the_measured_time() {
        let began = Instant::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let load = Load { pipeline: 16, ..LOADS[0] };
        let shared = Shared { load, measured_from: at(1), end: at(5), stats: Mutex::default() };
        shared.record(Some((1, "first".to_owned())), at(0), at(1));
        shared.record(Some((6, "second".to_owned())), at(1), at(2));
        shared.record(None, at(2), at(3));
        shared.record(None, at(3), at(6));
        let stats = shared.stats();
        assert_eq!((stats.done, stats.failed, stats.latency.len()), (26, 7, 42));
        assert_eq!(stats.failure.as_deref(), Some("first"));
    }
}
