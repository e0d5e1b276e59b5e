//! Holders that take turns with an exclusive lock and write the keys that it guards.
//!
//! Some holders send a guarded write long after they have lost the lock, as a paused process would.
//!
//! Not here: the rules (`kv_checkers::fenced`); holders whose thread stops, which cannot be simulated (kv-tests).

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::join_all;
use kv_checkers::history::{ApplyStatus, Call, LockAcquisition, Outcome};
use kv_client::{Batch, BatchResult, Keyspace, Lock};
use kv_proto::levels::LEASES;
use rand::RngExt as _;
use tokio::time::sleep;

use crate::calls::{failed, with_puts};
use crate::client::RecordingClient;
use crate::context::{Context, Judgement};
use crate::recorder::Recorder;

const HOLDERS: u64 = 3;
const LOCK: &str = "lock";
/// In a hash keyspace, the first key shares the lock's shard.
const GUARDED: [&str; 2] = ["locks/{lock}", "locks/elsewhere"];
const SETTINGS: Settings =
    Settings { wait_max: Duration::from_secs(3), writes: 2, write_interval: Duration::from_millis(300) };

/// The TTL of a holder's lease. It is shorter than many partitions.
pub const TTL: Duration = Duration::from_secs(2);

/// The length of a holder's turns.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    /// How long the holder waits for the lock.
    pub wait_max: Duration,
    /// The guarded batches of one turn.
    pub writes: usize,
    /// The pause between two of them.
    pub write_interval: Duration,
}

/// When a holder releases the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// After its last write.
    AtEnd,
    /// After its first write. The other writes must be refused.
    Early,
}

/// A process that competes for one lock.
#[derive(Clone, Copy, Debug)]
pub struct Holder<'a> {
    /// Holds the lock and the guarded keys.
    pub keyspace: &'a Keyspace,
    /// Records each turn and each write.
    pub recorder: &'a Recorder,
    /// The holder's number in the history.
    pub process: u64,
    /// The name of the lock.
    pub lock: &'a str,
    /// See [`Settings`].
    pub settings: Settings,
}

/// A turn in which the lock was acquired and nothing is written yet.
pub struct Acquired<'a> {
    holder: Holder<'a>,
    lock: Lock,
    turn: LockAcquisition,
}

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let client = RecordingClient::new(&context, context.any_keyspace()?);
    context.await_level(LEASES).await;
    join_all((0..HOLDERS).map(|process| take_turns(&client, process))).await;
    let acquired = context.eventually(context.retry(|| client.keyspace.lock(LOCK).ttl(TTL))).await;
    drop(acquired.context("the lock is not free although all holders have ended")??);
    Ok(client.judge().await)
}

async fn take_turns(client: &RecordingClient, process: u64) {
    let RecordingClient { context, keyspace, recorder, .. } = client;
    let holder = Holder { keyspace, recorder, process, lock: LOCK, settings: SETTINGS };
    let mut rng = context.rng(process);
    while context.pace(&mut rng).await {
        let keys: Vec<String> = GUARDED.into_iter().take(rng.random_range(1..=GUARDED.len())).map(Into::into).collect();
        let release = if rng.random_bool(0.3) { Release::Early } else { Release::AtEnd };
        if let Some(acquired) = holder.acquire().await {
            acquired.write(&keys, release).await;
        }
    }
}

impl<'a> Holder<'a> {
    /// Begins a turn. Returns `None` if the lock was not acquired in time.
    pub async fn acquire(self) -> Option<Acquired<'a>> {
        let Self { keyspace, recorder, process, lock: name, settings } = self;
        let invoke = recorder.now();
        let request = keyspace.lock(name).owner(format!("process {process}")).ttl(TTL);
        let lock = request.within(settings.wait_max).await.ok()??;
        let token = lock.token().0;
        let turn =
            LockAcquisition { process, lock: name.to_owned(), invoke, held: recorder.now(), token, writes: Vec::new() };
        Some(Acquired { holder: self, lock, turn })
    }
}

impl Acquired<'_> {
    /// Writes the keys repeatedly under the lock's guard, releases the lock, and records the turn.
    pub async fn write(self, keys: &[String], release: Release) {
        let Self { holder: Holder { keyspace, recorder, process, settings, .. }, lock, mut turn } = self;
        let guard = lock.guard(keyspace.batch());
        let mut lock = Some(lock);
        let mut has_failed = false;
        for number in 0..settings.writes {
            if number > 0 {
                sleep(settings.write_interval).await;
            }
            let value = format!("{}/{process}/{number}", turn.token);
            let entries: Vec<_> = keys.iter().map(|key| (key.clone(), value.clone())).collect();
            turn.writes.extend_from_slice(&entries);
            let batch = with_puts(guard.clone(), &entries);
            let outcome = recorder.record(process, &Call::WriteMany { entries }, write_guarded(batch)).await;
            match release {
                // Dropping the lock releases it.
                Release::Early => lock = None,
                // One more write follows a failed one, because the lease may have expired by then.
                Release::AtEnd if has_failed => break,
                Release::AtEnd => has_failed = outcome.apply_status() == ApplyStatus::NotApplied,
            }
        }
        if let Some(lock) = lock {
            // If the release fails, the lock expires.
            let _ = lock.release().await;
        }
        recorder.with(|history| history.turns.push(turn));
    }
}

async fn write_guarded(batch: Batch) -> Outcome {
    match batch.await {
        Ok(BatchResult::Applied { version, .. }) => Outcome::Written { version: version.0 },
        Ok(BatchResult::Refused { .. }) => Outcome::NotApplied { reason: "the lock was lost".to_owned() },
        Err(error) => failed(&error),
    }
}
