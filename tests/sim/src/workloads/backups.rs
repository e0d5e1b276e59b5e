//! Backups of a keyspace under puts, deletes and cross-shard batches. The restored keys must be a consistent cut that
//! holds every write acknowledged before the backup began.
//!
//! Not here: running kv-backup (`backup_operator`); backups of Redis values (`redis`).

use anyhow::Result;
use futures::TryStreamExt as _;
use futures::future::join3;
use kv_checkers::restored_cut;
use kv_proto::levels::TRANSACTIONS;
use kv_workloads::calls::text;
use kv_workloads::client::RecordingClient;
use kv_workloads::context::{Context, Judgement};
use rand::RngExt as _;

use super::backup_operator::BackupOperator;
use crate::environment::connect;
use crate::world::World;

const PREFIX: &str = "backup/";
const KEYS: u64 = 24;
const RESTORED_KEYSPACE: &str = "restored";

pub(super) async fn run(context: Context, world: World) -> Result<Judgement> {
    context.await_level(TRANSACTIONS).await;
    let client = RecordingClient::new(&context, context.any_keyspace()?);
    let restore = BackupOperator::new(&context, &world, client.keyspace.name())?.back_up_and_restore(RESTORED_KEYSPACE);
    let (backup, (), ()) = join3(restore, write(&client, 0), write(&client, 1)).await;
    let Some(backup) = backup? else { return Ok(client.judge().await) };
    let restored = connect(&world)?.keyspace(RESTORED_KEYSPACE);
    let entries: Vec<_> = context.retry(|| restored.scan().prefix(PREFIX).stream().try_collect()).await?;
    let entries = entries.iter().map(|entry| (text(&entry.key), text(&entry.value))).collect();
    let (keys, violations) = client.recorder.with(|history| restored_cut::check(history, backup, entries));
    let mut judgement = client.judge().await;
    judgement.checkers.insert("restored_cut", keys);
    judgement.violations.extend(violations.iter().map(ToString::to_string));
    Ok(judgement)
}

async fn write(client: &RecordingClient, process: u64) {
    let mut rng = client.context.rng(process);
    while client.context.pace(&mut rng).await {
        let first = rng.random_range(0..KEYS);
        let key = |offset: u64| format!("{PREFIX}{:02}", (first + offset) % KEYS);
        match rng.random_range(0..4) {
            0 => client.put(process, key(0)).await,
            1 => client.delete(process, key(0)).await,
            _ => client.put_many(process, [0, KEYS / 2].map(key).into()).await,
        };
    }
}
