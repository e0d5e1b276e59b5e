//! Sends each batch to several nodes at once under one session, as copies of a REST request with an `Idempotency-Key`
//! would arrive. Their coordinators may have different catalogs. Some batches are sent again after a shard may have
//! forgotten them.
//!
//! Each batch has keys of its own. It adds 1 to each, so that the values show how often each part was applied, or it
//! puts 1, because a batch without results takes other paths.
//!
//! Not here: the nodes with old catalogs (focus); the lifetime of sessions (limits).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use futures::TryStreamExt as _;
use futures::future::{join_all, try_join_all};
use kv_checkers::history::Outcome;
use kv_client::{Entry, Keyspace};
use kv_proto::levels::NAMED_ATTEMPTS;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{AddOperation, PutOperation, Session, WriteOperation};
use kv_raft::simulated::World as _;
use kv_workloads::calls::text;
use kv_workloads::context::{Context, Judgement};
use kv_workloads::node_client::NodeClient;
use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use tokio::time::{Instant, sleep};

use crate::world::World;

pub(super) const NAME: &str = "retries";

const PREFIX: &str = "retries/";
const WRITERS: u64 = 2;
const LATE_SENDER: u64 = WRITERS;
const KEYS: usize = 6;
const ADD_SHARE: f64 = 0.6;
/// The longest delays of an attempt: within the latency of a message, of a commit, and of a recovery.
const DELAYS_MAX: [Duration; 3] = [Duration::from_millis(2), Duration::from_millis(20), Duration::from_millis(600)];

/// A batch, and the responses to its attempts.
struct Batch {
    session: Session,
    operations: Vec<WriteOperation>,
    began: Instant,
    /// The responses to attempts that were sent while all shards still had to know the session.
    timely: Vec<Outcome>,
    /// The responses to later attempts, each of which may apply the batch again.
    late: Vec<Outcome>,
}

/// The final state of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Found {
    version: u64,
    /// 0 if the value is no number.
    count: usize,
}

struct Senders {
    context: Context,
    world: World,
    keyspace: Keyspace,
    batches: RefCell<Vec<Batch>>,
}

pub(super) async fn run(context: Context, world: World) -> Result<Judgement> {
    let senders = Senders { keyspace: context.hash_keyspace()?, context, world, batches: RefCell::default() };
    let Senders { context, world, keyspace, .. } = &senders;
    // A node below this level names no attempts, and may repeat a part.
    context.await_level(NAMED_ATTEMPTS).await;
    while world.running().iter().any(|node| node.host.context().level() < NAMED_ATTEMPTS) {
        context.back_off().await;
    }
    tokio::try_join!(try_join_all((0..WRITERS).map(|process| senders.write(process))), senders.resend())?;
    context.healed().await;
    // The scan is no snapshot, so the last attempts must have ended.
    sleep(crate::limits::TIMEOUT_MIN).await;
    let entries = context.retry(|| keyspace.scan().prefix(PREFIX).stream().try_collect::<Vec<_>>()).await?;
    let found = |entry: &Entry| Found { version: entry.version.0, count: text(&entry.value).parse().unwrap_or(0) };
    let keys: BTreeMap<&[u8], Found> = entries.iter().map(|entry| (&entry.key[..], found(entry))).collect();
    let mut judgement = Judgement::default();
    for batch in senders.batches.take() {
        let found: Vec<_> = batch.operations.iter().map(|operation| keys.get(&operation.key()[..]).copied()).collect();
        if let Some(fault) = batch.fault(&found) {
            let key = batch.operations.first().map(WriteOperation::key);
            let Batch { timely, late, .. } = &batch;
            judgement.violations.push(format!("{key:?} {fault}: {found:?} after {timely:?}, and later {late:?}"));
        }
        judgement.operations += usize::from(batch.outcomes().any(|outcome| outcome.written().is_some()));
        if found.iter().flatten().any(|found| found.count > 1) {
            world.count("repeated_batches");
        }
    }
    Ok(judgement)
}

fn operation(key: String, is_add: bool) -> WriteOperation {
    let key = key.into();
    WriteOperation {
        operation: Some(if is_add {
            Operation::Add(AddOperation { key, delta: 1, ..Default::default() })
        } else {
            Operation::Put(PutOperation { key, value: "1".into(), ..Default::default() })
        }),
    }
}

impl Senders {
    fn nodes(&self) -> Result<Vec<NodeClient>> {
        self.context.addresses().into_iter().map(|address| self.context.node_client(address, &self.keyspace)).collect()
    }

    /// Sends new batches, each to two or three nodes.
    async fn write(&self, process: u64) -> Result<()> {
        let (mut rng, mut nodes) = (self.context.rng(process), self.nodes()?);
        while self.context.pace(&mut rng).await {
            let id: [u8; 16] = rng.random();
            let session = Session { client_id: id.to_vec().into(), sequence: 1, lowest_unfinished: 1 };
            let (name, is_add) = (rng.random::<u64>(), rng.random_bool(ADD_SHARE));
            let operations: Vec<_> =
                (0..KEYS).map(|key| operation(format!("{PREFIX}{name:x}/{key}"), is_add)).collect();
            let began = Instant::now();
            let delay_max = DELAYS_MAX.choose(&mut rng).copied().unwrap_or_default();
            let count = rng.random_range(2..=3);
            let attempts = nodes.iter_mut().sample(&mut rng, count).into_iter().map(|node| {
                let (delay, session, operations) = (delay_max.mul_f64(rng.random()), &session, operations.clone());
                async move {
                    sleep(delay).await;
                    node.batch(session, operations).await
                }
            });
            let timely = join_all(attempts).await;
            self.batches.borrow_mut().push(Batch { session, operations, began, timely, late: Vec::new() });
        }
        Ok(())
    }

    /// Sends batches again that are older than a client's longest timeout.
    async fn resend(&self) -> Result<()> {
        let (mut rng, mut nodes) = (self.context.rng(LATE_SENDER), self.nodes()?);
        let timeout = self.world.plan.limits.timeout();
        while self.context.pace(&mut rng).await {
            let old = {
                let batches = self.batches.borrow();
                let old = batches.iter().enumerate().filter(|(_, batch)| batch.began.elapsed() > 2 * timeout);
                // Shards forget a session at different times, so the youngest batches are the most interesting.
                let youngest = old.filter(|(_, batch)| batch.began.elapsed() < 4 * timeout).choose(&mut rng);
                youngest.map(|(index, batch)| (index, batch.session.clone(), batch.operations.clone()))
            };
            let Some(((index, session, operations), node)) = old.zip(nodes.iter_mut().choose(&mut rng)) else {
                continue;
            };
            let outcome = node.batch(&session, operations).await;
            if let Some(batch) = self.batches.borrow_mut().get_mut(index) {
                let is_late = self.world.plan.limits.forgets_sessions();
                if is_late { &mut batch.late } else { &mut batch.timely }.push(outcome);
            }
        }
        Ok(())
    }
}

impl Batch {
    fn outcomes(&self) -> impl Iterator<Item = &Outcome> {
        self.timely.iter().chain(&self.late)
    }

    /// Judges the responses and the final state of the keys.
    fn fault(&self, found: &[Option<Found>]) -> Option<&'static str> {
        let first = *found.first()?;
        let (version, count) = (first.map(|found| found.version), first.map_or(0, |found| found.count));
        let may_apply = |outcome: &&Outcome| matches!(outcome, Outcome::Written { .. } | Outcome::Unknown { .. });
        let commits: BTreeSet<u64> = self.timely.iter().filter_map(Outcome::written).collect();
        let is_aborted = self.timely.iter().any(|outcome| matches!(outcome, Outcome::Refused { .. }));
        let timely_max = usize::from(!is_aborted && self.timely.iter().any(|outcome| may_apply(&outcome)));
        let late_max = self.late.iter().filter(may_apply).count();
        if found.iter().any(|other| *other != first) {
            Some("was applied in part")
        } else if self.outcomes().filter_map(Outcome::written).max() > version || version.is_some() && count == 0 {
            Some("was acknowledged, and is lost")
        } else if commits.len() > timely_max {
            Some("got responses that contradict each other")
        } else if count > timely_max + late_max
            || late_max == 0 && commits.iter().any(|commit| Some(*commit) != version)
        {
            Some("was applied more often than its responses permit")
        } else {
            None
        }
    }
}
