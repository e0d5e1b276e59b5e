//! A storm on counters, range deletions, counts, reverse scans and watches from a version, through the clients'
//! drivers. Besides the schedule's faults, the shards of these keys split and merge all the time.
//!
//! Invariants: a range is abandoned after a failed call, because that call may still take effect.
//!
//! Not here: the steps of a round (`kv_workloads::registry::ranges`); the rules (`kv_checkers::objects`); the
//! storm on the other calls (storm).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use kv_checkers::history::{ApplyStatus, Change, WatchEvent};
use kv_checkers::objects::range::{self, Batch, Deletion};
use kv_checkers::objects::{answered, counter};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_spec::driver::{BROKEN, Failure};
use kv_tier::{HANG_TIMEOUT, is_long};
use kv_workloads::recorder::{ObjectHistory, Recorder};
use kv_workloads::registry::counters;
use kv_workloads::registry::ranges::{self, RangeClient};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::schedule::Schedule;
use super::storm;
use crate::campaign::Campaign;
use crate::clients::admin::Admin;
use crate::clients::language::{Language, batch, decimal, with_field};
use crate::cluster::Cluster;
use crate::cluster::replicas;
use crate::servers::node::NodeProcess;
use crate::wait;

/// The retention that watches from a version need.
const RETENTION_SECONDS: u64 = 3600;
/// The keys of a round's first write.
const RANGE_KEYS: usize = 12;
/// The keys of a deletion that is too large to be atomic, and the pause after each, which leaves CPU time for other
/// work.
const LARGE_RANGE_KEYS: usize = 4200;
const LARGE_RANGE_INTERVAL: Duration = Duration::from_secs(1);
/// A keyspace with this many shards is not split further.
const SHARDS_MAX: usize = 3;
/// Between two increments, rounds or shard changes of one task.
const STEP_INTERVAL: Duration = Duration::from_millis(30);
/// After this time, the next shard change goes through another node.
const RESHARD_TIMEOUT: Duration = Duration::from_secs(15);
/// The errors that no fault explains.
const WRONG_REASONS: [&str; 5] = [BROKEN, "INTERNAL", "INVALID_REQUEST", "REFUSED", "POSITION_COLLECTED"];

/// The fields of all driver responses and of their entries.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Response {
    key: String,
    #[serde(deserialize_with = "decimal")]
    value: u64,
    #[serde(deserialize_with = "decimal")]
    version: u64,
    count: usize,
    deleted: usize,
    atomic: bool,
    entries: Vec<Response>,
}

/// The load on one keyspace.
struct KeyspaceLoad {
    name: &'static str,
    kind: KeyspaceKind,
    /// Without retention, the load consists of large deletions, which then use range tombstones.
    has_retention: bool,
    recorder: Recorder,
    is_over: AtomicBool,
    increments: ObjectHistory<counter::Call>,
    /// The calls of all rounds that were judged.
    range_calls: AtomicUsize,
    /// A key in the middle of a range that is in use. Empty in a hash keyspace, where the node chooses.
    split_key: Mutex<String>,
    /// How often each kind of work succeeded.
    tally: Mutex<BTreeMap<String, usize>>,
}

/// Runs the schedule under this load, and fails on a violation or if a client achieved too little to be judged.
pub async fn run(
    cluster: &mut Cluster,
    schedule: &Schedule,
    languages: &[Arc<Language>],
    campaign: &mut Campaign,
) -> Result<()> {
    let loads = [
        KeyspaceLoad::create(cluster, "hashed", KeyspaceKind::Hash, RETENTION_SECONDS).await?,
        KeyspaceLoad::create(cluster, "sorted", KeyspaceKind::Range, RETENTION_SECONDS).await?,
        KeyspaceLoad::create(cluster, "bulk", KeyspaceKind::Range, 0).await?,
    ];
    let addresses: Vec<String> = cluster.nodes().map(NodeProcess::address).collect();
    let work = try_join_all(loads.iter().map(|load| load.run(languages, &addresses)));
    let faults = async {
        let faults = storm::inject_faults(cluster, schedule, campaign).await?;
        for load in &loads {
            println!("{} during {faults} faults: {:?}", load.name, *load.tally.lock());
            // Only on the gate's busy machine does work after the storm count.
            if is_long() {
                load.has_enough(languages)?;
            }
        }
        for load in &loads {
            wait::until("enough work to judge", 2 * HANG_TIMEOUT, || async { load.has_enough(languages) }).await?;
            load.is_over.store(true, Ordering::Relaxed);
        }
        anyhow::Ok(())
    };
    tokio::try_join!(work, faults)?;
    for load in &loads {
        let increments = load.increments.take();
        campaign.judged_by("counter", answered(&increments));
        campaign.judged_by("range", load.range_calls.load(Ordering::Relaxed));
        let violations = counter::judge(&increments);
        campaign.count_violations(violations.len());
        ensure!(violations.is_empty(), "the counter of {}: {violations:?}", load.name);
    }
    for language in languages {
        println!("{language}");
        language.finish(&[]).await?;
    }
    replicas::check_all(cluster, &Recorder::new(schedule.seed)).await
}

/// Returns a client's failure if a fault can explain it, and fails otherwise.
fn explained(error: anyhow::Error) -> Result<Failure> {
    let failure: Failure = error.downcast()?;
    ensure!(!WRONG_REASONS.contains(&failure.reason.as_str()), "{failure}");
    Ok(failure)
}

impl KeyspaceLoad {
    async fn create(cluster: &Cluster, name: &'static str, kind: KeyspaceKind, retention_seconds: u64) -> Result<Self> {
        let request = CreateKeyspaceRequest {
            name: name.to_owned(),
            kind: kind.into(),
            shards: 1,
            retention_seconds,
            ..CreateKeyspaceRequest::default()
        };
        cluster.admin().await?.create_keyspace(request).await?;
        // A node needs keys to choose a split point.
        let filler = cluster.client().await?.keyspace(name).batch();
        (0..200).fold(filler, |filler, number| filler.put(format!("filler/{number}"), "0")).await?;
        let recorder = Recorder::new(kv_tier::seed());
        Ok(Self {
            name,
            kind,
            has_retention: retention_seconds > 0,
            increments: recorder.object(),
            recorder,
            is_over: AtomicBool::new(false),
            range_calls: AtomicUsize::new(0),
            split_key: Mutex::default(),
            tally: Mutex::default(),
        })
    }

    async fn run(&self, languages: &[Arc<Language>], addresses: &[String]) -> Result<()> {
        if !self.has_retention {
            tokio::try_join!(self.delete_large_ranges(languages), self.reshard(addresses))?;
            return Ok(());
        }
        let clients = languages.iter().map(|language| async move {
            tokio::try_join!(self.increment(language), self.increment(language), self.use_ranges(language))
                .with_context(|| format!("{} in keyspace {}", language.name(), self.name))
        });
        tokio::try_join!(try_join_all(clients), self.reshard(addresses))?;
        Ok(())
    }

    async fn continues(&self) -> bool {
        sleep(STEP_INTERVAL).await;
        !self.is_over.load(Ordering::Relaxed)
    }

    fn count(&self, actor: &str, work: &str) {
        *self.tally.lock().entry(format!("{actor} {work}")).or_default() += 1;
    }

    fn has_enough(&self, languages: &[Arc<Language>]) -> Result<()> {
        let mut required = vec![("shard", "splits", 2), ("shard", "merges", 1)];
        if self.has_retention {
            for name in languages.iter().map(|language| language.name()) {
                required.extend([(name, "increments", 100), (name, "atomic rounds", 10)]);
            }
        } else {
            required.push(("client", "large deletions", 2));
        }
        let tally = self.tally.lock();
        for (actor, work, least) in required {
            let done = tally.get(&format!("{actor} {work}")).copied().unwrap_or(0);
            ensure!(done >= least, "only {done} {actor} {work} in keyspace {}", self.name);
        }
        Ok(())
    }

    fn driver<'a>(&'a self, language: &'a Language) -> Driver<'a> {
        Driver { load: self, language }
    }

    /// The timeout outlasts most faults, because each unknown outcome could hide an increment that was applied twice.
    async fn increment(&self, language: &Language) -> Result<()> {
        let fields = json!({"key": counters::KEY, "delta": "1", "timeout_ms": HANG_TIMEOUT.as_millis()});
        while self.continues().await {
            let invoke = self.recorder.now();
            let (apply_status, value) = match self.driver(language).call("increment", fields.clone()).await {
                Ok(response) => (ApplyStatus::Applied, Some(response.value)),
                Err(error) => match explained(error)?.outcome.as_str() {
                    "NOT_APPLIED" => continue,
                    _ => (ApplyStatus::Unknown, None),
                },
            };
            self.increments.add(invoke, apply_status, counter::Call::Increment(value));
            self.count(language.name(), if value.is_some() { "increments" } else { "unknown increments" });
        }
        Ok(())
    }

    async fn use_ranges(&self, language: &Language) -> Result<()> {
        let mut random = StdRng::seed_from_u64(kv_tier::seed());
        let mut abandoned = 0;
        while self.continues().await {
            let prefix = format!("{}/{abandoned}/", language.name());
            let write_delay = STEP_INTERVAL.mul_f64(random.random_range(0.0..1.0));
            match ranges::round(&self.driver(language), &prefix, RANGE_KEYS, write_delay).await {
                Ok(round) => {
                    self.range_calls.fetch_add(ranges::calls_of(&round), Ordering::Relaxed);
                    let violations = range::judge(&round);
                    ensure!(violations.is_empty(), "{violations:?} in {round:?}");
                    self.count(language.name(), if round.deletion.atomic { "atomic rounds" } else { "other rounds" });
                }
                Err(error) => {
                    explained(error)?;
                    abandoned += 1;
                }
            }
        }
        Ok(())
    }

    /// The languages take turns.
    async fn delete_large_ranges(&self, languages: &[Arc<Language>]) -> Result<()> {
        for (round, language) in languages.iter().cycle().enumerate() {
            if !self.continues().await {
                break;
            }
            match self.delete_large_range(language, &format!("large/{round}/")).await {
                Ok((deletion, left)) => {
                    let is_exact = deletion.deleted == LARGE_RANGE_KEYS && left == 0;
                    ensure!(is_exact, "{deletion:?} in {} left {left} of {LARGE_RANGE_KEYS} keys", language.name());
                    self.count("client", "large deletions");
                }
                Err(error) => drop(explained(error)?),
            }
            sleep(LARGE_RANGE_INTERVAL).await;
        }
        Ok(())
    }

    /// Fills and deletes a range. Also returns the number of keys that are left.
    async fn delete_large_range(&self, language: &Language, prefix: &str) -> Result<(Deletion, usize)> {
        let key = |number: usize| format!("{prefix}{number:04}");
        let middle = LARGE_RANGE_KEYS / 2;
        let driver = self.driver(language);
        driver.offer_split_key(&key(middle));
        for half in [0..middle, middle..LARGE_RANGE_KEYS] {
            driver.write(half.map(key).collect()).await?;
        }
        let deletion = driver.delete(prefix).await?;
        Ok((deletion, driver.count(prefix).await?))
    }

    /// Ignores failures: the chosen node may be down, and the chosen shard may not hold the split key.
    async fn reshard(&self, addresses: &[String]) -> Result<()> {
        let mut random = StdRng::seed_from_u64(kv_tier::seed());
        while self.continues().await {
            let address = addresses.get(random.random_range(0..addresses.len())).context("a node")?;
            if let Ok(Ok(change)) = timeout(RESHARD_TIMEOUT, self.change_a_shard(address, &mut random)).await {
                self.count("shard", change);
            }
        }
        Ok(())
    }

    async fn change_a_shard(&self, address: &str, random: &mut StdRng) -> Result<&'static str> {
        let mut admin = Admin::to(address).await?;
        let shards = admin.shard_ids(self.name).await?;
        let shard = *shards.get(random.random_range(0..shards.len().max(1))).context("a shard")?;
        let split_key = self.split_key.lock().clone();
        if shards.len() < SHARDS_MAX && admin.split_and_wait(shard, &split_key).await.is_ok() {
            return Ok("splits");
        }
        admin.merge_and_wait(shard).await?;
        Ok("merges")
    }
}

/// The client of one language on the keyspace of a load.
struct Driver<'a> {
    load: &'a KeyspaceLoad,
    language: &'a Language,
}

impl Driver<'_> {
    async fn call(&self, op: &'static str, fields: Value) -> Result<Response> {
        Ok(self.language.client_request_as(op, with_field(fields, "keyspace", self.load.name)).await?)
    }
}

impl RangeClient for Driver<'_> {
    /// The handle of the watch in the driver.
    type Watch = String;

    fn is_ordered(&self) -> bool {
        self.load.kind == KeyspaceKind::Range
    }

    fn offer_split_key(&self, key: &str) {
        *self.load.split_key.lock() = key.to_owned();
    }

    async fn write(&self, keys: Vec<String>) -> Result<Batch> {
        let entries: Vec<(String, String)> = keys.iter().map(|key| (key.clone(), "0".to_owned())).collect();
        Ok(Batch { keys, version: self.call("batch", batch(&entries)).await?.version })
    }

    async fn count(&self, prefix: &str) -> Result<usize> {
        Ok(self.call("count", json!({"prefix": prefix})).await?.count)
    }

    async fn list(&self, prefix: &str, is_reverse: bool) -> Result<Vec<String>> {
        let fields = if is_reverse {
            json!({"prefix": prefix, "reverse": true, "page_size": 4})
        } else {
            json!({"prefix": prefix})
        };
        Ok(self.call("scan", fields).await?.entries.into_iter().map(|entry| entry.key).collect())
    }

    async fn delete(&self, prefix: &str) -> Result<Deletion> {
        let fields = json!({"prefix": prefix, "timeout_ms": HANG_TIMEOUT.as_millis()});
        let Response { deleted, atomic, version, .. } = self.call("delete_range", fields).await?;
        Ok(Deletion { deleted, atomic, version })
    }

    async fn watch(&self, prefix: &str, after_version: u64) -> Result<String> {
        let watch = self.language.new_handle();
        self.call("watch", json!({"watch": watch, "prefix": prefix, "after_version": after_version.to_string()}))
            .await?;
        Ok(watch)
    }

    async fn next_commit(&self, watch: &mut String) -> Result<Option<Vec<Change>>> {
        let Ok(event) = timeout(HANG_TIMEOUT, self.language.next(watch)).await else { return Ok(None) };
        let WatchEvent::Commit { changes } = event else { bail!("the watch ended with {event:?}") };
        Ok(Some(changes))
    }

    async fn stop(&self, watch: String) -> Result<()> {
        Ok(self.language.stop(&watch).await?)
    }
}
