//! The register clients: reads, writes, compare-and-sets and transactions on a few contended keys, and keys that are
//! written once. Plain clients send each write once, as a unary call without a session.
//!
//! Invariants: each value is written by one request; every request and its outcome go into the main history.
//!
//! Not here: the other workloads (workloads); running the checkers (run).

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use kv_checkers::history::{ApplyStatus, Call, Mode, Outcome};
use kv_client::admin::pb::{CreateKeyspaceRequest, KeyspaceKind};
use kv_client::{Client, Keyspace, Timestamp, Transaction};
use kv_workloads::environment::Environment as _;
use kv_workloads::node_client::NodeClient;
use kv_workloads::recorder::Attempt;
use kv_workloads::{calls, transactions};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;
use tonic::metadata::MetadataMap;

use crate::environment::{REQUEST_TIMEOUT, connect};
use crate::node::{PORT, REDIS, REDIS_SHARE, name};
use crate::plan::{Plan, RANGE_KEYSPACE};
use crate::times;
use crate::world::World;

/// How often a silent client checks the state of the run.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The process of the reads in [`check_availability`].
const FINAL_READER: u64 = 1_000;
/// The process of the first batch client.
const FIRST_BATCH_CLIENT: u64 = 3_000;
const BATCH_PAUSE_MAX: Duration = Duration::from_millis(700);
/// The processes that each plain client has for writes that follow no other request.
const UNORDERED_PROCESSES: u64 = 1_000_000;
/// The hash tag of the keys that transactions scan.
const SCANNED: &str = "{scanned}";

/// Runs one client until the run is over.
pub(crate) async fn run(world: World, number: usize) -> turmoil::Result {
    let mut client = RegisterClient {
        keyspace: connect(&world)?.keyspace(world.plan.keyspace()),
        plain: (number < world.plan.plain_clients).then(|| plain_client(&world.plan, 0)),
        process: number as u64,
        rng: StdRng::seed_from_u64(world.plan.seed ^ (0xc11e_0000 + number as u64)),
        written: 0,
        world: world.clone(),
    };
    while !world.state.lock().over {
        if world.state.lock().silent {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        client.random_operation().await;
        sleep(world.plan.pace.mul_f64(client.rng.random())).await;
    }
    Ok(())
}

/// Runs the batch clients until the run is over. A transaction of the other clients reads first, and so waits at a
/// frozen shard before it has prepared anything.
pub(crate) async fn run_batches(world: World) -> turmoil::Result {
    let clients = (FIRST_BATCH_CLIENT..).take(world.plan.batch_clients);
    try_join_all(clients.map(|process| write_batches(&world, process))).await?;
    Ok(())
}

async fn write_batches(world: &World, process: u64) -> kv_client::Result<()> {
    let keyspace = connect(world)?.keyspace(world.plan.keyspace());
    let mut rng = world.plan.rng(&format!("batch client {process}"));
    for number in 0_u64.. {
        sleep(BATCH_PAUSE_MAX.mul_f64(rng.random())).await;
        if world.state.lock().over {
            break;
        }
        if !world.is_paused() {
            let write = |part| (format!("batch/{process}/{number}/{part}"), format!("{process}-{number}-{part}"));
            let attempt = |_| async { Ok(Attempt { reads: Vec::new(), writes: (0..3).map(write).collect() }) };
            transactions::run(&keyspace, &world.recorder, process, REQUEST_TIMEOUT * 2, attempt).await;
        }
    }
    Ok(())
}

/// Sends a call on one key through kv-client, and records it in the main history.
async fn call(world: &World, keyspace: &Keyspace, process: u64, call: Call) -> Outcome {
    // The page size matters only for scans.
    world.recorder.record(process, &call, calls::send(keyspace, &call, 1)).await
}

struct RegisterClient {
    world: World,
    keyspace: Keyspace,
    /// Sends the writes of a plain client, which moves to a random node after a failure.
    plain: Option<NodeClient>,
    process: u64,
    rng: StdRng,
    written: u64,
}

impl RegisterClient {
    async fn random_operation(&mut self) {
        let key = format!("k{}", self.rng.random_range(0..self.world.plan.keys));
        let may_write = !self.world.state.lock().only_reads;
        if self.world.plan.wrong_boots && may_write && self.rng.random_bool(0.05) {
            let key = format!("lasting/{}", self.value());
            return times::write_lasting_key(&self.world, &self.keyspace, key).await;
        }
        match self.rng.random_range(0..if may_write { 14 } else { 3 }) {
            0..=2 => _ = self.read(&key).await,
            3..=5 => self.write(&key).await,
            6..=8 => self.compare_and_set(&key).await,
            9 => self.write_expiring().await,
            10..=12 => self.transact().await,
            _ => self.write(&format!("once/{}/{}", self.process, self.written)).await,
        }
    }

    fn value(&mut self) -> String {
        self.written += 1;
        format!("{}-{}", self.process, self.written)
    }

    async fn read(&mut self, key: &str) -> Outcome {
        let one_in = self.world.plan.lease_one_in;
        let mode = if one_in > 0 && self.rng.random_range(0..one_in) == 0 { Mode::Lease } else { Mode::Linearizable };
        call(&self.world, &self.keyspace, self.process, Call::Read { key: key.to_owned(), mode }).await
    }

    async fn write(&mut self, key: &str) {
        let value = self.value();
        let write = Call::Write { key: key.to_owned(), value: value.clone() };
        let Some(plain) = &mut self.plain else {
            call(&self.world, &self.keyspace, self.process, write).await;
            return;
        };
        // A plain write carries no timestamp, so between skewed clocks it does not follow the client's earlier requests.
        let is_ordered = self.world.plan.focus.is_none();
        let process = if is_ordered { self.process } else { (self.process + 1) * UNORDERED_PROCESSES + self.written };
        let outcome = self.world.recorder.record(process, &write, plain.put(key, &value)).await;
        if outcome.apply_status() != ApplyStatus::Applied {
            *plain = plain_client(&self.world.plan, self.rng.random_range(0..self.world.plan.nodes));
        }
    }

    /// Writes a key with a short TTL, and checks that it does not reappear. Clocks are wrong here, so the time of its
    /// expiry is not checked.
    async fn write_expiring(&mut self) {
        let key = format!("brief/{}", self.value());
        let ttl = Duration::from_millis(self.rng.random_range(1..600));
        if self.keyspace.put(&key, "v").ttl(ttl).await.is_err() {
            return;
        }
        let mut is_gone = false;
        for _ in 0..3 {
            sleep(ttl / 2).await;
            let Ok(found) = self.keyspace.get(&key).await else { continue };
            if is_gone && found.is_some() {
                self.world.violated(format!("{key} came back after it had expired"));
            }
            is_gone |= found.is_none();
        }
    }

    /// Reads a few keys that are probably in different shards, or scans the keys of one hash tag. Most transactions
    /// then write two of the keys.
    async fn transact(&mut self) {
        let count = u64::from(self.world.plan.keys.max(3));
        let first = self.rng.random_range(0..count);
        let is_write = self.rng.random_bool(0.7);
        let is_scan = self.rng.random_bool(0.3);
        let (prefix, reads) = if is_scan { (SCANNED, count) } else { ("together", if is_write { 2 } else { 3 }) };
        let keys: Vec<String> = (0..reads).map(|number| format!("{prefix}/{}", (first + number) % count)).collect();
        let writes: Vec<_> = keys.iter().take(2).filter(|_| is_write).map(|key| (key.clone(), self.value())).collect();
        let (keys, writes) = (&keys, &writes);
        let attempt = |transaction: Transaction| async move {
            let scanned = if is_scan { transaction.scan().prefix(SCANNED).await? } else { Vec::new() };
            let mut reads = Vec::new();
            for key in keys {
                let entry = if is_scan {
                    scanned.iter().find(|entry| entry.key == *key).cloned()
                } else {
                    transaction.get(key).await?
                };
                reads.push((key.clone(), entry.map(calls::versioned)));
            }
            Ok(Attempt { reads, writes: writes.clone() })
        };
        transactions::run(&self.keyspace, &self.world.recorder, self.process, REQUEST_TIMEOUT * 2, attempt).await;
    }

    /// Reads a key, and writes it if its version is unchanged. The other loads compare values instead.
    async fn compare_and_set(&mut self, key: &str) {
        let Outcome::Found { entry } = self.read(key).await else { return };
        let set = self.value();
        let request = self.keyspace.compare_and_set(key);
        let request = match &entry {
            None => request.expect_absent(),
            Some(entry) => request.expect_version(Timestamp(entry.version)),
        };
        let call =
            Call::CompareAndSet { key: key.to_owned(), expect: entry.map(|entry| entry.value), set: set.clone() };
        let swap = async { request.set(set).await.map_or_else(|error| calls::failed(&error), calls::swapped) };
        self.world.recorder.record(self.process, &call, swap).await;
    }
}

fn plain_client(plan: &Plan, node: usize) -> NodeClient {
    NodeClient::new(format!("{}:{PORT}", name(node)), plan.keyspace(), MetadataMap::new())
}

async fn create_range_keyspace(client: &Client) -> Result<(), kv_client::Error> {
    let create = CreateKeyspaceRequest {
        name: RANGE_KEYSPACE.to_owned(),
        kind: KeyspaceKind::Range.into(),
        shards: 1,
        replicas: 3,
        retention_seconds: 3_600,
        ..Default::default()
    };
    // An earlier attempt may have created it.
    let _ = client.admin().create_keyspace(create).await;
    client.keyspace(RANGE_KEYSPACE).put("live", "x").await.map(drop)
}

/// Creates Redis database 0 with the plan's shards. Its first use would give it only one.
async fn create_database(client: &Client, shards: u32) -> Result<(), kv_client::Error> {
    let create = CreateKeyspaceRequest { name: "redis0".to_owned(), shards, replicas: 3, ..Default::default() };
    // An earlier attempt may have created it. If it is missing, the read fails.
    let _ = client.admin().create_keyspace(create).await;
    client.keyspace("redis0").get("live").await.map(drop)
}

/// Writes keys of every shard, and reads every key of the history. Fails at the first error, so the caller retries.
/// In a new cluster, it first creates the keyspaces.
pub(crate) async fn check_availability(world: World) -> Result<()> {
    let client = connect(&world)?;
    let is_new = world.recorder.with(|history| history.operations.is_empty());
    if is_new && world.plan.replicas != 3 {
        let (name, replicas) = (world.plan.keyspace().to_owned(), world.plan.replicas);
        let create = CreateKeyspaceRequest { name, replicas, shards: world.plan.shards, ..Default::default() };
        // An earlier attempt may have created it. If it is missing, the writes below fail.
        let _ = client.admin().create_keyspace(create).await;
    }
    if is_new && world.plan.is_full() {
        create_range_keyspace(&client).await?;
    }
    let keyspace = client.keyspace(world.plan.keyspace());
    for key in 0..16 {
        keyspace.put(format!("live/{key}"), "x").await?;
    }
    if is_new && world.plan.shards > 1 && world.plan.draws(REDIS, REDIS_SHARE) {
        create_database(&client, world.plan.shards).await?;
    }
    let keys: BTreeSet<String> = world.recorder.with(|history| {
        history.operations.iter().filter_map(|operation| operation.call.key().map(str::to_owned)).collect()
    });
    for key in keys {
        let outcome = call(&world, &keyspace, FINAL_READER, Call::read(&key)).await;
        ensure!(outcome.apply_status() == ApplyStatus::Applied, "reading {key}: {outcome:?}");
    }
    Ok(times::check_lasting_keys(&world, &keyspace).await?)
}
