//! The main load of storms: registers, counters, sets, deletes, batches, snapshot reads, scans and cross-shard
//! transactions. It uses kv-client and unary calls, both forwarded and redirected, and records every outcome.
//!
//! Invariants:
//! - the values written to a key are unique, and a key is replaced after a few hundred operations, so that checking it
//!   takes milliseconds;
//! - a process has one request at a time;
//! - the number of processes, their pace and their operations are bounded, and the caller limits the time.
//!
//! Not here: the operations of one process (process); the checkers (kv-checkers); faults (nemesis).

mod process;
mod client_group;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use kv_checkers::history::{Call, History, Mode, Operation, Outcome};
use kv_client::{Client, ClientBuilder};
use kv_proto::ids::Epoch;
use kv_proto::keys;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_proto::pb::v1::WrongNode;
use kv_workloads::recorder::Recorder;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::task::JoinSet;

use self::client_group::{ClientGroup, HASHED};
use self::process::{Process, ROLES};
use crate::clients::admin::Admin;
use crate::clients::caller::{Caller, Nodes};
use crate::clients::language::Language;
use crate::clients::secured::load_client;
use crate::load::bank::{Bank, Placement};
use crate::load::{read_all, scan_all};

/// The load's range keyspace, which has two shards and retention.
pub const ORDERED: &str = "ordered";
/// A client group has each role three times: with kv-client, with redirected calls and with forwarded calls.
const GROUP_PROCESSES: usize = 3 * ROLES.len();
/// The client groups of a full storm.
pub const CLIENT_GROUPS: usize = 20;
/// The fewest client groups that write all keys that a storm's watchers follow.
const GATE_CLIENT_GROUPS: usize = 3;
/// A history stays in memory until it is checked, and takes about 300 bytes per operation.
const OPERATIONS_MAX: u64 = 2_000_000;

/// The processes that run bank transactions: enough for occasional conflicts.
const BANK_PROCESSES: usize = 6;
const ACCOUNTS: u64 = 12;
/// The timeout of a storm's requests in the long tier.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The size and the clients of a mixed load.
#[derive(Clone, Debug)]
pub struct MixedLoad {
    /// Each group has 24 processes and its own keys.
    pub client_groups: usize,
    /// The minimum interval between two operations of a process. Scans have a longer one.
    pub pace: Duration,
    /// The seed of the processes' random choices.
    pub seed: u64,
    /// Whether some processes use kv-client. Otherwise all send unary calls, and there are no transactions.
    pub uses_kv_client: bool,
    /// If not empty, these clients make all calls, and each also runs bank transactions.
    pub languages: Vec<Arc<Language>>,
}

impl MixedLoad {
    /// The load for a storm of this length. It has enough processes that operations continue while many wait for a dead
    /// node. The gate has fewer.
    #[must_use]
    pub fn of_storm(seed: u64, length: Duration) -> Self {
        let load = Self {
            client_groups: CLIENT_GROUPS,
            pace: Duration::from_millis(80),
            seed,
            uses_kv_client: true,
            languages: Vec::new(),
        };
        let processes = u32::try_from(load.client_groups * GROUP_PROCESSES).unwrap_or(u32::MAX);
        let pace_min = (length * processes).div_f64(OPERATIONS_MAX as f64);
        Self {
            client_groups: kv_tier::choose(GATE_CLIENT_GROUPS, CLIENT_GROUPS),
            pace: load.pace.max(pace_min),
            ..load
        }
    }
}

/// A running mixed load.
#[derive(Debug)]
pub struct Running {
    stop: Arc<AtomicBool>,
    client_groups: Vec<Arc<ClientGroup>>,
    recorder: Arc<Recorder>,
    processes: JoinSet<()>,
    routes: Vec<Arc<kv_client::Routes>>,
    /// The processes whose client splits a read of several keys by shard. A node refuses a read that spans shards.
    splitting_readers: HashSet<u64>,
    bank: Option<Bank>,
}

/// Configures a client for the load of a storm.
pub(crate) fn client(endpoints: &[String]) -> ClientBuilder {
    load_client(endpoints).timeout(kv_tier::limit(REQUEST_TIMEOUT))
}

/// Creates the range keyspace [`ORDERED`]. Unlike the default keyspace, it starts without fast failover.
pub async fn prepare(mut admin: Admin) -> Result<()> {
    let request = CreateKeyspaceRequest {
        name: ORDERED.to_owned(),
        kind: KeyspaceKind::Range.into(),
        retention_seconds: 3600,
        split_keys: vec!["m".into()],
        shards: 2,
        fast_failover: Some(false),
        ..CreateKeyspaceRequest::default()
    };
    admin.create_keyspace(request).await
}

impl MixedLoad {
    /// Starts the processes. Unary calls go to these endpoints.
    pub async fn start(self, client: &Client, endpoints: Vec<String>, recorder: Arc<Recorder>) -> Result<Running> {
        let stop = Arc::new(AtomicBool::new(false));
        let routes = routes(client).await?;
        let client_groups: Vec<Arc<ClientGroup>> =
            (0..self.client_groups).map(|number| Arc::new(ClientGroup::new(number))).collect();
        let (mut processes, mut splitting_readers) = (JoinSet::new(), HashSet::new());
        for (index, group) in client_groups.iter().enumerate() {
            // A group shares its connections, as the clients on one machine would.
            let nodes = Arc::new(Nodes::new(endpoints.clone()));
            for number in 0..GROUP_PROCESSES {
                // Advances by one with each pass through the roles, so that every language gets every role.
                let turn = number % ROLES.len() + (index * GROUP_PROCESSES + number) / ROLES.len();
                let language = self.languages.iter().cycle().nth(turn);
                let caller = |keyspace: &str| match (language, number / ROLES.len()) {
                    (Some(language), _) => Caller::Language(Arc::clone(language), keyspace.to_owned()),
                    (None, 0) if self.uses_kv_client => Caller::client(client.keyspace(keyspace)),
                    (None, 1) => Caller::unary(nodes.clone(), turn, keyspace, WrongNode::Redirect),
                    (None, _) => Caller::unary(nodes.clone(), turn, keyspace, WrongNode::Forward),
                };
                let process = recorder.process();
                let process = Process {
                    number: process,
                    role: ROLES.get(number % ROLES.len()).copied().context("a role is missing")?,
                    hashed: caller("default"),
                    ordered: caller(ORDERED),
                    random: StdRng::seed_from_u64(self.seed.wrapping_add(process)),
                    group: group.clone(),
                    recorder: recorder.clone(),
                    routes: routes.clone(),
                    seen: None,
                };
                splitting_readers.extend((!matches!(process.ordered, Caller::Unary(_))).then_some(process.number));
                processes.spawn(process.run(self.pace, stop.clone()));
            }
        }
        let bank = if self.uses_kv_client {
            let bank = Bank::open(client, &recorder, Placement::AllShards, ACCOUNTS).await?;
            for _ in self.languages.len()..BANK_PROCESSES {
                processes.spawn(bank.clone().work(client.clone(), recorder.clone(), self.pace, stop.clone()));
            }
            for language in &self.languages {
                processes.spawn(bank.clone().work_in(language.clone(), recorder.clone(), self.pace, stop.clone()));
            }
            Some(bank)
        } else {
            None
        };
        Ok(Running { stop, client_groups, recorder, processes, routes, splitting_readers, bank })
    }
}

async fn routes(client: &Client) -> Result<Vec<Arc<kv_client::Routes>>> {
    Ok(vec![client.keyspace("default").routes().await?, client.keyspace(ORDERED).routes().await?])
}

impl Running {
    /// Stops the load, reads all its keys, and returns the history.
    pub async fn stop(mut self, client: &Client) -> Result<History> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.processes.join_next().await {
            ended.context("a process of the load panicked")?;
        }
        self.read_all(client).await?;
        if let Some(bank) = &self.bank {
            // All writers have stopped, so this read is consistent.
            bank.check(&client.batch_get(bank.keys()).await?)?;
        }
        // Epochs also reveal a split that a merge has undone.
        let (before, after) = (epochs(&self.routes), epochs(&routes(client).await?));
        let unchanged: HashSet<u64> = before.intersection(&after).map(|(shard, _)| *shard).collect();
        let mut history = self.recorder.take();
        for mut operation in std::mem::take(&mut history.operations) {
            // In a shard that changed, a key's shard at a given time is unknown, so timestamps are checked per key.
            operation.shard = operation.shard.filter(|shard| unchanged.contains(shard));
            // A split may have divided a batch group. Only a snapshot then reads all its keys at one timestamp.
            if operation.shard.is_none() && self.splitting_readers.contains(&operation.process) {
                history.operations.extend(key_by_key(operation));
            } else {
                history.operations.push(operation);
            }
        }
        Ok(history)
    }

    /// Reads the elements of sets with scans, because each is a key of its own, and all other keys one by one.
    async fn read_all(&self, client: &Client) -> Result<()> {
        let (hashed, ordered) = (Caller::client(client.keyspace("default")), Caller::client(client.keyspace(ORDERED)));
        let is_hashed = |key: &str| key.starts_with(HASHED);
        let sets: Vec<String> = self.client_groups.iter().flat_map(|group| group.sets()).collect();
        let is_element = |key: &str| sets.iter().any(|set| key.starts_with(set));
        read_all(&hashed, &self.recorder, |key| is_hashed(key) && !is_element(key)).await?;
        read_all(&ordered, &self.recorder, |key| !is_hashed(key) && !is_element(key)).await?;
        for set in &sets {
            scan_all(if is_hashed(set) { &hashed } else { &ordered }, &self.recorder, set).await?;
        }
        Ok(())
    }
}

/// Replaces a read of several keys by one read per key, unless it is a snapshot read.
fn key_by_key(operation: Operation) -> Vec<Operation> {
    let (Call::ReadMany { keys, mode }, Outcome::Listed { entries }) = (&operation.call, &operation.outcome) else {
        return vec![operation];
    };
    if matches!(mode, Mode::Snapshot { .. }) {
        return vec![operation];
    }
    let of = |key: &String| Operation {
        call: Call::ReadMany { keys: vec![key.clone()], mode: *mode },
        outcome: Outcome::Listed { entries: entries.iter().filter(|entry| entry.key == *key).cloned().collect() },
        ..operation
    };
    keys.iter().map(of).collect()
}

fn epochs(routes: &[Arc<kv_client::Routes>]) -> HashSet<(u64, Epoch)> {
    routes.iter().flat_map(|routes| routes.shards()).map(|shard| (shard.shard().0, shard.epoch())).collect()
}

/// Checks that every shard of both keyspaces accepts a write. It deletes an unused key, which no process can notice.
/// The writes are concurrent, so that a recovery time is that of the slowest shard, not a sum over all shards.
pub async fn every_shard_serves(client: &Client) -> Result<()> {
    let mut writes = Vec::new();
    for keyspace in [client.keyspace("default"), client.keyspace(ORDERED)] {
        let routes = keyspace.routes().await?;
        for shard in routes.shards() {
            let first = keys::decode(routes.layout(), shard.range().start()).unwrap_or_default();
            let name = |number: u32| [first.as_ref(), b"\0serves", &number.to_be_bytes()].concat();
            let is_in_shard = |key: &Vec<u8>| routes.shard_of(key).is_some_and(|of| of.shard() == shard.shard());
            let key = (0..100_000).map(name).find(is_in_shard).context("no key of a shard among 100,000")?;
            writes.push(keyspace.delete(key).into_future());
        }
    }
    try_join_all(writes).await?;
    Ok(())
}
