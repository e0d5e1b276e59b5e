//! The mixture that faults are proved with: registers, counters, sets, deletes, batches, snapshot reads and scans,
//! through kv-client and through unary calls, forwarded and redirected, every answer recorded; and transactions over all shards.
//!
//! Invariants:
//! - values written to one key are unique, and a key is left for a fresh one after some hundred operations, so that
//!   judging it costs milliseconds;
//! - a process waits for its answer before it goes on;
//! - bounded in processes, pace and operations, and in time by whoever stops it.
//!
//! Not here: what one process does (process), the judgement (kv-checkers), what happens to the cluster meanwhile
//! (nemesis).

mod process;
mod client_group;

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use kv_checkers::history::{Call, History, Mode, Operation, Outcome};
use kv_client::Client;
use kv_proto::ids::Epoch;
use kv_proto::keys;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_proto::pb::v1::WrongNode;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::task::JoinSet;

use self::client_group::{Crew, HASHED};
use self::process::{Process, ROLES};
use crate::clients::admin::Admin;
use crate::clients::caller::{Caller, Nodes};
use crate::clients::language::Language;
use crate::load::bank::{Bank, Place};
use crate::load::{read_all, scan_all};
use crate::recorder::Recorder;

/// The keyspace with history, of two shards, ordered.
pub const ORDERED: &str = "ordered";
/// Each role by kv-client, by redirected and by forwarded calls.
const CREW: usize = 3 * ROLES.len();
/// Of a storm, as a rule.
pub const CREWS: usize = 20;
/// Of a storm in the gate: the fewest that write all keys that the storm's watchers follow.
const GATE_CREWS: usize = 3;
/// Of one workload: its history is held in memory, some 300 bytes each, until it is judged.
const OPERATIONS_MAX: u64 = 2_000_000;

/// Who moves money between the accounts of a bank: enough to meet each other now and then.
const TELLERS: usize = 6;
const ACCOUNTS: u64 = 12;

/// How much of it.
#[derive(Clone, Debug)]
pub struct Workload {
    /// Each of 24 processes with keys of their own.
    pub crews: usize,
    /// Least time between two operations of a process; scans take longer ones.
    pub pace: Duration,
    /// What is random follows from it.
    pub seed: u64,
    /// Whether some processes go through kv-client; without it all are unary.
    pub client: bool,
    /// If there are any, they make the calls in the place of all others, and have tellers of their own.
    pub languages: Vec<Arc<Language>>,
}

impl Workload {
    /// For a storm of this length: so many processes that operations go on while many of them wait for nodes that are
    /// gone. The gate has fewer of them.
    #[must_use]
    pub fn of_storm(seed: u64, length: Duration) -> Self {
        let load = Self { crews: CREWS, pace: Duration::from_millis(80), seed, client: true, languages: Vec::new() };
        let processes = u32::try_from(load.crews * CREW).unwrap_or(u32::MAX);
        let least = (length * processes).div_f64(OPERATIONS_MAX as f64);
        Self { crews: kv_tier::choose(GATE_CREWS, CREWS), pace: load.pace.max(least), ..load }
    }
}

/// A workload under way.
#[derive(Debug)]
pub struct Running {
    stop: Arc<AtomicBool>,
    crews: Vec<Arc<Crew>>,
    recorder: Arc<Recorder>,
    processes: JoinSet<()>,
    routes: Vec<Arc<kv_client::Routes>>,
    /// The processes whose client divides a read of several keys by their shards; a node refuses such a read.
    dividing: HashSet<u64>,
    bank: Option<Bank>,
}

/// Creates the keyspace the workload needs besides `default`.
pub async fn prepare(mut admin: Admin) -> Result<()> {
    let request = CreateKeyspaceRequest {
        name: ORDERED.to_owned(),
        kind: KeyspaceKind::Range.into(),
        retention_seconds: 3600,
        split_keys: vec!["m".into()],
        shards: 2,
        ..CreateKeyspaceRequest::default()
    };
    admin.create_keyspace(request).await
}

impl Workload {
    /// Begins; unary calls go to these addresses.
    pub async fn start(self, client: &Client, endpoints: Vec<String>, recorder: Arc<Recorder>) -> Result<Running> {
        let stop = Arc::new(AtomicBool::new(false));
        let routes = routes(client).await?;
        let crews: Vec<Arc<Crew>> = (0..self.crews).map(|number| Arc::new(Crew::new(number))).collect();
        let (mut processes, mut dividing) = (JoinSet::new(), HashSet::new());
        for (place, crew) in crews.iter().enumerate() {
            // As many clients of one machine share their connections.
            let nodes = Arc::new(Nodes::new(endpoints.clone()));
            for number in 0..CREW {
                // One further with each round of the roles, so that every language has every role.
                let turn = number % ROLES.len() + (place * CREW + number) / ROLES.len();
                let language = self.languages.iter().cycle().nth(turn);
                let caller = |keyspace: &str| match (language, number / ROLES.len()) {
                    (Some(language), _) => Caller::Language(Arc::clone(language), keyspace.to_owned()),
                    (None, 0) if self.client => Caller::client(client.keyspace(keyspace)),
                    (None, 1) => Caller::unary(nodes.clone(), turn, keyspace, WrongNode::Redirect),
                    (None, _) => Caller::unary(nodes.clone(), turn, keyspace, WrongNode::Forward),
                };
                let process = recorder.process();
                let process = Process {
                    number: process,
                    role: ROLES.get(number % ROLES.len()).copied().context("within the roles")?,
                    hashed: caller("default"),
                    ordered: caller(ORDERED),
                    random: StdRng::seed_from_u64(self.seed.wrapping_add(process)),
                    crew: crew.clone(),
                    recorder: recorder.clone(),
                    routes: routes.clone(),
                    seen: None,
                };
                dividing.extend((!matches!(process.ordered, Caller::Unary(_))).then_some(process.number));
                processes.spawn(process.run(self.pace, stop.clone()));
            }
        }
        let bank = if self.client {
            let bank = Bank::open(client, &recorder, Place::Everywhere, ACCOUNTS).await?;
            for _ in self.languages.len()..TELLERS {
                processes.spawn(bank.clone().work(client.clone(), recorder.clone(), self.pace, stop.clone()));
            }
            for language in &self.languages {
                processes.spawn(bank.clone().work_in(language.clone(), recorder.clone(), self.pace, stop.clone()));
            }
            Some(bank)
        } else {
            None
        };
        Ok(Running { stop, crews, recorder, processes, routes, dividing, bank })
    }
}

async fn routes(client: &Client) -> Result<Vec<Arc<kv_client::Routes>>> {
    Ok(vec![client.keyspace("default").routes().await?, client.keyspace(ORDERED).routes().await?])
}

impl Running {
    /// Ends the load, reads everything it touched, and gives the history to be judged.
    pub async fn stop(mut self, client: &Client) -> Result<History> {
        self.stop.store(true, Ordering::Relaxed);
        while let Some(ended) = self.processes.join_next().await {
            ended.context("a process of the workload panicked")?;
        }
        self.read_all(client).await?;
        if let Some(bank) = &self.bank {
            // Nobody writes any more.
            bank.check(&client.batch_get(bank.keys()).await?)?;
        }
        // By their epochs, which tell also of a split that a merge has undone.
        let (before, after) = (epochs(&self.routes), epochs(&routes(client).await?));
        let unchanged: HashSet<u64> = before.intersection(&after).map(|(shard, _)| *shard).collect();
        let mut history = self.recorder.take();
        for mut operation in std::mem::take(&mut history.operations) {
            // Which shard a key of the others was in when is not known: its timestamps are judged by key alone.
            operation.shard = operation.shard.filter(|shard| unchanged.contains(shard));
            // A split may have fallen into a batch group, whose parts are then read at one point only by a snapshot.
            if operation.shard.is_none() && self.dividing.contains(&operation.process) {
                history.operations.extend(key_by_key(operation));
            } else {
                history.operations.push(operation);
            }
        }
        Ok(history)
    }

    /// Elements of sets by scans, since each is a key of its own; everything else key by key.
    async fn read_all(&self, client: &Client) -> Result<()> {
        let (hashed, ordered) = (Caller::client(client.keyspace("default")), Caller::client(client.keyspace(ORDERED)));
        let is_hashed = |key: &str| key.starts_with(HASHED);
        let sets: Vec<String> = self.crews.iter().flat_map(|crew| crew.sets()).collect();
        let is_element = |key: &str| sets.iter().any(|set| key.starts_with(set));
        read_all(&hashed, &self.recorder, |key| is_hashed(key) && !is_element(key)).await?;
        read_all(&ordered, &self.recorder, |key| !is_hashed(key) && !is_element(key)).await?;
        for set in &sets {
            scan_all(if is_hashed(set) { &hashed } else { &ordered }, &self.recorder, set).await?;
        }
        Ok(())
    }
}

/// A read of several keys as they are now, as one of each; any other operation as it is.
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

/// Whether each shard of both keyspaces takes a write now: one that deletes nothing, so that no process finds what it did not write.
/// The writes are concurrent, so that a recovery time is that of the slowest shard, not a sum over all shards.
pub async fn every_shard_serves(client: &Client) -> Result<()> {
    let mut writes = Vec::new();
    for keyspace in [client.keyspace("default"), client.keyspace(ORDERED)] {
        let routes = keyspace.routes().await?;
        for shard in routes.shards() {
            let first = keys::decode(routes.layout(), shard.range().start()).unwrap_or_default();
            let name = |number: u32| [first.as_ref(), b"\0serves", &number.to_be_bytes()].concat();
            let mine = |key: &Vec<u8>| routes.shard_of(key).is_some_and(|of| of.shard() == shard.shard());
            let key = (0..100_000).map(name).find(mine).context("no key of a shard among 100,000")?;
            writes.push(keyspace.delete(key).into_future());
        }
    }
    try_join_all(writes).await?;
    Ok(())
}
