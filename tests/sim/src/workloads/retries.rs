//! Sends each batch to several nodes at once under one session, as copies of a REST request with an `Idempotency-Key`
//! would arrive. Their coordinators may have different catalogs. Some batches are sent again after a shard may have
//! forgotten them.
//!
//! Each batch writes keys of its own, so the versions of these keys show how often each part was applied.
//!
//! Not here: the nodes with old catalogs (focus); the lifetime of sessions (limits).

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Result;
use futures::TryStreamExt as _;
use futures::future::{join_all, try_join_all};
use kv_checkers::history::Outcome;
use kv_client::Keyspace;
use kv_proto::levels::NAMED_ATTEMPTS;
use kv_proto::pb::v1::Session;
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
/// The longest delays of an attempt: within the latency of a message, of a commit, and of a recovery.
const DELAYS_MAX: [Duration; 3] = [Duration::from_millis(2), Duration::from_millis(20), Duration::from_millis(600)];

/// A batch, and the responses to its attempts.
struct Batch {
    session: Session,
    keys: Vec<String>,
    began: Instant,
    outcomes: Vec<Outcome>,
    /// An attempt was sent after the time for which clients may resend a write.
    is_resent_late: bool,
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
    let versions: BTreeMap<String, u64> = entries.iter().map(|entry| (text(&entry.key), entry.version.0)).collect();
    let batches = senders.batches.take();
    let judge = |batch: &Batch| {
        let found: Vec<Option<u64>> = batch.keys.iter().map(|key| versions.get(key).copied()).collect();
        let fault = batch.fault(&found)?;
        Some(format!("{:?} {fault}: versions {found:?}, responses {:?}", batch.keys.first()?, batch.outcomes))
    };
    let is_repeated = |batch: &&Batch| batch.acknowledged().len() > 1;
    batches.iter().filter(is_repeated).for_each(|_| world.count("repeated_batches"));
    let violations = batches.iter().filter_map(judge).collect();
    Ok(Judgement { operations: batches.len(), violations, ..Judgement::default() })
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
            let name = rng.random::<u64>();
            let keys: Vec<String> = (0..KEYS).map(|key| format!("{PREFIX}{name:x}/{key}")).collect();
            let began = Instant::now();
            let delay_max = DELAYS_MAX.choose(&mut rng).copied().unwrap_or_default();
            let count = rng.random_range(2..=3);
            let attempts = nodes.iter_mut().sample(&mut rng, count).into_iter().map(|node| {
                let (delay, session, keys) = (delay_max.mul_f64(rng.random()), &session, &keys);
                async move {
                    sleep(delay).await;
                    node.put_all(session, keys).await
                }
            });
            let outcomes = join_all(attempts).await;
            self.batches.borrow_mut().push(Batch { session, keys, began, outcomes, is_resent_late: false });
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
                youngest.map(|(index, batch)| (index, batch.session.clone(), batch.keys.clone()))
            };
            let Some(((index, session, keys), node)) = old.zip(nodes.iter_mut().choose(&mut rng)) else { continue };
            let outcome = node.put_all(&session, &keys).await;
            if let Some(batch) = self.batches.borrow_mut().get_mut(index) {
                batch.outcomes.push(outcome);
                batch.is_resent_late = true;
            }
        }
        Ok(())
    }
}

impl Batch {
    /// The commit timestamps in the responses.
    fn acknowledged(&self) -> BTreeSet<u64> {
        self.outcomes.iter().filter_map(Outcome::written).collect()
    }

    /// Judges the final versions of the keys.
    fn fault(&self, found: &[Option<u64>]) -> Option<&'static str> {
        let version = *found.first()?;
        let acknowledged = self.acknowledged();
        let is_aborted = self.outcomes.iter().any(|outcome| matches!(outcome, Outcome::Refused { .. }));
        let is_not_applied =
            |outcome: &Outcome| matches!(outcome, Outcome::NotApplied { .. } | Outcome::Refused { .. });
        if found.iter().any(|other| *other != version) {
            Some("was applied in part")
        } else if acknowledged.last().copied() > version {
            Some("was acknowledged, and is lost")
        } else if version.is_some() && self.outcomes.iter().all(is_not_applied) {
            Some("was applied, although every response said that it was not")
        } else if self.is_resent_late {
            None
        } else if acknowledged.iter().any(|commit| Some(*commit) != version) {
            Some("was applied twice")
        } else {
            (version.is_some() && is_aborted).then_some("was applied, although a response said that it was aborted")
        }
    }
}
