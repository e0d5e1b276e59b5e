//! Sorted loads that replicas ingest as files, and range deletions that become range tombstones.
//!
//! Each round loads a new range, deletes all but its ends, and writes one deleted key again. There is one writer, so
//! every scan must match a model exactly, also after the heal. Tombstones require a keyspace without retention.
//!
//! Another process overwrites a register with values so large that flow control rejects them during a backlog.
//!
//! Invariants: a range is abandoned after a failed call, because that call may still take effect.
//!
//! Not here: small range deletions, which are atomic (the shared workload `ranges`).

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use kv_checkers::history::{Call, Mode};
use kv_client::Keyspace;
use kv_client::admin::pb::{CreateKeyspaceRequest, KeyspaceKind};
use kv_client::latest::bulk::{Limiter, SortedWriter};
use kv_proto::levels::RANGE_CALLS;
use kv_workloads::calls::text;
use kv_workloads::client::RecordingClient;
use kv_workloads::context::{Context, Judgement, tolerate};
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::environment::{REQUEST_TIMEOUT, connect};
use crate::plan::BULK;
use crate::world::World;

/// More than a simulated node deletes atomically, and often more than one tombstone covers.
const KEYS: Range<usize> = 30..90;
/// Some batches fill a simulated write buffer, and some do not.
const BATCH_KEYS: Range<usize> = 10..40;
const VALUE_BYTES: usize = 100;
/// Outlasts most faults, so that retried writes are judged.
pub(super) const LONG_TIMEOUT: Duration = Duration::from_secs(20);
/// The calls of a round that its scans check: the load, the deletion and the put.
const ROUND_OPERATIONS: usize = 3;
/// The most rounds after the heal, if the faults have prevented an ingestion or a tombstone. A round with small
/// batches may ingest nothing, so a few rounds could fail by chance.
const EXTRA_ROUNDS_MAX: usize = 30;

const REGISTER: &str = "bulk/register";
/// At the lowest write rate, this takes longer than an attempt may wait.
const REGISTER_BYTES: usize = 3_000;

type Model = BTreeMap<String, String>;

struct Loader {
    context: Context,
    keyspace: Keyspace,
    rng: StdRng,
    rounds: usize,
    /// The keys that each completed round has left, by its prefix.
    completed: BTreeMap<String, Model>,
}

pub(super) async fn run(context: Context, world: World) -> Result<Judgement> {
    let client = RecordingClient::new(&context, connect(&world)?.keyspace(world.plan.keyspace()));
    let (rounds, ()) = tokio::join!(run_rounds(&context, &world), overwrite(&client));
    let mut judgement = client.judge().await;
    judgement.operations += rounds? * ROUND_OPERATIONS;
    Ok(judgement)
}

async fn overwrite(client: &RecordingClient) {
    let process = 1;
    let mut rng = client.context.rng(process);
    while client.context.pace(&mut rng).await {
        let value = format!("{:.<REGISTER_BYTES$}", client.value());
        client.call(process, Call::Write { key: REGISTER.to_owned(), value }).await;
        client.read(process, REGISTER.to_owned(), Mode::Linearizable).await;
    }
}

/// Returns the number of completed rounds.
async fn run_rounds(context: &Context, world: &World) -> Result<usize> {
    context.await_level(RANGE_CALLS).await;
    let keyspace = create_keyspace(context, world).await?;
    let mut loader =
        Loader { context: context.clone(), keyspace, rng: context.rng(0), rounds: 0, completed: BTreeMap::new() };
    while context.pace(&mut loader.rng).await {
        // Flow control rejects a write only if a backlog outlasts half of its attempt.
        let timeout = if loader.rng.random_bool(0.5) { REQUEST_TIMEOUT } else { LONG_TIMEOUT };
        loader.attempt_round(timeout).await?;
    }
    context.healed().await;
    let rounds_max = loader.rounds + EXTRA_ROUNDS_MAX;
    let has_taken = |path| world.state.lock().paths.contains_key(path);
    while loader.completed.is_empty() || !has_taken("ingested_files") || !has_taken("range_tombstones") {
        ensure!(loader.rounds < rounds_max, "no complete round, ingested file or range tombstone, even without faults");
        context.back_off().await;
        loader.attempt_round(LONG_TIMEOUT).await?;
    }
    for (prefix, model) in &loader.completed {
        loader.check(prefix, model, "the heal").await?;
    }
    Ok(loader.completed.len())
}

async fn create_keyspace(context: &Context, world: &World) -> Result<Keyspace> {
    let client = connect(world)?;
    let keyspace = client.keyspace(BULK);
    let (name, kind) = (BULK.to_owned(), KeyspaceKind::Range.into());
    let request = CreateKeyspaceRequest { name, kind, shards: 1, replicas: 3, ..Default::default() };
    let create = || async {
        // An earlier attempt may have created it. If it is missing, the read fails.
        let _ = client.admin().create_keyspace(request.clone()).await;
        keyspace.get("live").await
    };
    context.retry(create).await?;
    Ok(keyspace)
}

impl Loader {
    async fn attempt_round(&mut self, timeout: Duration) -> Result<()> {
        self.rounds += 1;
        let prefix = format!("{:04}/", self.rounds);
        match self.round(&prefix, timeout).await {
            Ok(model) => _ = self.completed.insert(prefix, model),
            Err(error) => tolerate(error.downcast()?)?,
        }
        Ok(())
    }

    async fn round(&mut self, prefix: &str, timeout: Duration) -> Result<Model> {
        let key = |number: usize| format!("{prefix}{number:02}");
        let last = self.rng.random_range(KEYS);
        let middle = key(self.rng.random_range(1..last));
        self.context.offer_split_key(&self.keyspace, &middle);
        let mut model: Model = (0..=last).map(|number| (key(number), format!("{number:.<VALUE_BYTES$}"))).collect();
        self.load(&model, timeout).await?;
        // Otherwise the deletion finds rows that are not ingested yet.
        if self.rng.random_bool(0.7) {
            self.check(prefix, &model, "the load").await?;
        }
        let deleted = key(1)..key(last);
        let deletion = self.keyspace.delete_range(&deleted.start, &deleted.end).timeout(timeout);
        deletion.await.map_err(kv_client::Error::from)?;
        model.retain(|key, _| !deleted.contains(key));
        self.keyspace.put(&middle, "again").timeout(timeout).await?;
        model.insert(middle, "again".to_owned());
        self.check(prefix, &model, "the deletion").await?;
        Ok(model)
    }

    /// Writes the keys as an import or a restore does.
    async fn load(&mut self, model: &Model, timeout: Duration) -> Result<()> {
        let writer = SortedWriter::new(Limiter::new(timeout), self.keyspace.clone());
        for group in Vec::from_iter(model).chunks(self.rng.random_range(BATCH_KEYS)) {
            let write = writer.write(
                group,
                |(key, value)| key.len() + value.len(),
                |batch, (key, value)| batch.put(*key, *value),
            );
            if let Some(failure) = write.await.failure {
                return Err(failure.error.into());
            }
        }
        Ok(())
    }

    async fn check(&self, prefix: &str, model: &Model, step: &str) -> Result<()> {
        let entries: Vec<_> = self.context.retry(|| self.keyspace.scan().prefix(prefix).stream().try_collect()).await?;
        let found: Vec<_> = entries.iter().map(|entry| (text(&entry.key), text(&entry.value))).collect();
        ensure!(found == Vec::from_iter(model.clone()), "after {step}, a scan found {found:?} instead of {model:?}");
        Ok(())
    }
}
