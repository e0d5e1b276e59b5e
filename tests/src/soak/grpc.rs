//! The soak's gRPC load, on a range keyspace: registers, counters, deletes, cross-shard transactions, snapshot reads,
//! scans, TTLs, watches and large values. It also reads static keys, which are written once before the first step.
//!
//! Invariants: it uses only features of the release that the soak upgrades from.
//!
//! Not here: the checkers (kv-checkers); pacing (load).

use std::collections::HashMap;
use std::fs::File;
use std::io::BufWriter;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use futures::TryStreamExt as _;
use kv_checkers::history::{Call, History, Mode, Outcome, WatchEvent, WatchTarget};
use kv_checkers::verdict;
use kv_client::{Client, Entry, Keyspace};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_tier::HANG_TIMEOUT;
use kv_workloads::recorder::Recorder;
use parking_lot::Mutex;
use tokio::task::block_in_place;

use super::expiry::{ExpiringKeys, TTL};
use super::large_values;
use super::round::{RETENTION_SECONDS, Round, Ticket, value};
use super::tally::Tally;
use crate::clients::caller::Caller;
use crate::cluster::Cluster;
use crate::load::read_all;
use crate::load::watchers::{WatcherMode, WatcherSpec, Watchers};
use crate::wait;

pub(super) const KEYSPACE: &str = "soak";
/// Every key starts with one of these. The last has a shard of its own, and [`SPLIT_KEY`] separates the others.
const REGIONS: [&str; 3] = ["a", "h", "z"];
pub(super) const SPLIT_KEY: &str = "e";

const STATIC_KEYS: u64 = 5000;
/// The keys of each kind in a round.
const ROUND_KEYS: u64 = 60;
/// Only a search can judge a key that is deleted, so such a key is used for only this many tickets.
const DELETED_KEY_TICKETS: u64 = 100;
const BATCH_KEYS: usize = 100;
const WATCH_MOVE_INTERVAL: Duration = Duration::from_secs(7);

fn region(number: u64) -> &'static str {
    REGIONS.get(number as usize % REGIONS.len()).copied().unwrap_or_default()
}

fn static_key(number: u64) -> String {
    format!("{}/static/{number}", region(number))
}

fn large_key(index: u64) -> String {
    format!("{}/large/{index}", region(index))
}

/// Creates the keyspace, its static keys and its large values.
pub(super) async fn prepare(cluster: &Cluster) -> Result<()> {
    let request = CreateKeyspaceRequest {
        name: KEYSPACE.to_owned(),
        kind: KeyspaceKind::Range.into(),
        retention_seconds: RETENTION_SECONDS,
        split_keys: vec!["m".into()],
        shards: 2,
        ..CreateKeyspaceRequest::default()
    };
    cluster.admin().await?.create_keyspace(request).await?;
    let keyspace = cluster.client().await?.keyspace(KEYSPACE);
    for numbers in Vec::from_iter(0..STATIC_KEYS).chunks(BATCH_KEYS) {
        let batch =
            numbers.iter().fold(keyspace.batch(), |batch, number| batch.put(static_key(*number), value(*number)));
        batch.await?;
    }
    for index in 0..large_values::KEYS {
        keyspace.put(large_key(index), large_values::value(index, 0)).await?;
    }
    Ok(())
}

pub(super) struct GrpcRound {
    number: u64,
    keyspace: Keyspace,
    caller: Caller,
    recorder: Recorder,
    watchers: Watchers,
    expiring: ExpiringKeys,
    /// The last value that was seen of each counter.
    counts: Mutex<HashMap<String, u64>>,
    /// The highest acknowledged commit timestamp, or 0.
    latest_version: AtomicU64,
    history_file: PathBuf,
    tally: Arc<Tally>,
}

impl GrpcRound {
    pub(super) fn new(number: u64, client: &Client, endpoints: &[String], output: &Path, tally: Arc<Tally>) -> Self {
        let recorder = Recorder::new(number);
        let modes = [WatcherMode::Steady, WatcherMode::Steady, WatcherMode::Moving(WATCH_MOVE_INTERVAL)];
        let specs = REGIONS.into_iter().zip(modes).map(|(region, mode)| WatcherSpec {
            keyspace: KEYSPACE,
            keys: WatchTarget::Prefix(format!("{region}/{number}/")),
            mode,
        });
        Self {
            number,
            keyspace: client.keyspace(KEYSPACE),
            caller: Caller::client(client.keyspace(KEYSPACE)),
            watchers: Watchers::start(specs.collect(), endpoints, &recorder),
            recorder,
            expiring: ExpiringKeys::default(),
            counts: Mutex::default(),
            latest_version: AtomicU64::new(0),
            history_file: output.join(format!("round-{number}.history")),
            tally,
        }
    }

    fn key(&self, kind: &str, number: u64) -> String {
        format!("{}/{}/{kind}/{number}", region(number), self.number)
    }

    /// Sends a request that becomes part of the history.
    async fn call(&self, call: Call) -> Result<Outcome> {
        let outcome = self.caller.record(&self.recorder, self.recorder.process(), &call).await;
        if let Outcome::NotApplied { reason } | Outcome::Unknown { reason } = &outcome {
            bail!("{reason}");
        }
        self.latest_version.fetch_max(outcome.written().unwrap_or_default(), Ordering::Relaxed);
        Ok(outcome)
    }

    async fn increment(&self, key: String) -> Result<()> {
        let from = self.counts.lock().get(&key).copied().unwrap_or_default();
        let outcome = self.call(Call::Increment { key: key.clone(), from }).await?;
        let count = if let Outcome::Refused { current } = outcome {
            Outcome::Found { entry: current }.count().unwrap_or_default()
        } else {
            from + 1
        };
        self.counts.lock().insert(key, count);
        Ok(())
    }

    async fn read_static(&self, number: u64) -> Result<()> {
        let key = static_key(number);
        let found = self.keyspace.get(&key).await?;
        let is_right = found.as_ref().is_some_and(|entry| entry.value == value(number));
        self.tally.verdict("static_keys", 1, (!is_right).then(|| format!("{key} was read as {found:?}")));
        Ok(())
    }

    async fn read_large(&self, index: u64) -> Result<()> {
        let key = large_key(index);
        let is_right = self.keyspace.get(&key).await?.is_some_and(|entry| large_values::is_intact(index, &entry.value));
        self.tally.verdict("large_values", 1, (!is_right).then(|| format!("{key} is missing or damaged")));
        Ok(())
    }

    async fn write_large(&self, index: u64, number: u64) -> Result<()> {
        self.keyspace.put(large_key(index), large_values::value(index, number)).await?;
        Ok(())
    }

    async fn write_expiring(&self, number: u64) -> Result<()> {
        let key = format!("{}/expiring/{number}", region(number));
        let put = async { Ok(self.keyspace.put(&key, value(number)).ttl(TTL).await.map(drop)?) };
        self.expiring.write(&key, put).await
    }

    async fn exists(&self, key: String) -> Result<bool> {
        Ok(self.keyspace.get(key).await?.is_some())
    }
}

impl Round for GrpcRound {
    const PROTOCOL: &'static str = "gRPC";

    async fn request(&self, Ticket { number, percentile, choice, .. }: Ticket) -> Result<()> {
        let index = choice % ROUND_KEYS;
        let register = self.key("register", index);
        let deleted = self.key("deleted", number / DELETED_KEY_TICKETS);
        let pair = [index, index + 1].map(|index| self.key("pair", index));
        let at = self.latest_version.load(Ordering::Relaxed);
        let call = match percentile {
            0 => return self.write_large(choice % large_values::KEYS, number).await,
            1 => return self.read_large(choice % large_values::KEYS).await,
            2..15 => return self.read_static(choice % STATIC_KEYS).await,
            15..23 => return self.write_expiring(number).await,
            23..31 => return self.expiring.read(choice, &self.tally, |key| self.exists(key)).await,
            31..37 => return self.increment(self.key("counter", index)).await,
            37..52 => Call::Write { key: register, value: value(number) },
            52..54 => Call::Write { key: deleted, value: value(number) },
            54..56 => Call::Delete { key: deleted },
            56..58 => Call::read(&deleted),
            58..60 => Call::WriteMany { entries: pair.map(|key| (key, value(number))).into() },
            60..63 if at > 0 => Call::ReadMany { keys: pair.into(), mode: Mode::Snapshot { at } },
            63..65 => {
                Call::Scan { prefix: format!("{}/{}/register/", region(index), self.number), mode: Mode::Linearizable }
            }
            65..70 => Call::Read { key: register, mode: Mode::Lease },
            70..75 => Call::Read { key: register, mode: Mode::Stale { max_ms: 500 } },
            _ => Call::read(&register),
        };
        self.call(call).await.map(drop)
    }

    async fn finish(self) -> Result<()> {
        wait::until("the final reads", HANG_TIMEOUT, || read_all(&self.caller, &self.recorder, |_| true)).await?;
        let mut history = self.recorder.take();
        self.watchers.finish(&mut history).await?;
        block_in_place(|| judge(&history, &self.tally, &self.history_file))?;
        for region in REGIONS {
            let prefix = format!("{region}/{}/", self.number);
            wait::until("the round's keys to be deleted", HANG_TIMEOUT, || delete_prefix(&self.keyspace, &prefix))
                .await?;
        }
        // The checker excuses the changes that such a watcher missed.
        let is_reset = history.feeds.iter().any(|feed| feed.news.contains(&WatchEvent::Collected));
        ensure!(!is_reset, "a watch of round {} could not resume within the retention", self.number);
        Ok(())
    }
}

fn judge(history: &History, tally: &Tally, file: &Path) -> Result<()> {
    let verdict = verdict::judge(history);
    tally.judged(verdict.figures.checked, &verdict.judged);
    for violation in &verdict.violations {
        tally.violation(&format!("{violation} (see {})", file.display()));
    }
    if !verdict.violations.is_empty() {
        history.write(BufWriter::new(File::create(file)?))?;
    }
    Ok(())
}

/// Unlike [`Keyspace::delete_prefix`], this works before the upgrade.
async fn delete_prefix(keyspace: &Keyspace, prefix: &str) -> Result<()> {
    let entries: Vec<Entry> = keyspace.scan().prefix(prefix).keys_only().stream().try_collect().await?;
    for chunk in entries.chunks(BATCH_KEYS) {
        let batch = chunk.iter().fold(keyspace.batch(), |batch, entry| batch.delete(&entry.key));
        batch.await?;
    }
    Ok(())
}
