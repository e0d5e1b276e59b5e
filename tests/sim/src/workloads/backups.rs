//! Backups of a keyspace under puts, deletes and cross-shard batches. The restored keys must be a consistent cut that
//! holds every write acknowledged before the backup began.
//!
//! Not here: running kv-backup (`backup_operator`); backups of Redis values (`redis`).

use anyhow::Result;
use futures::TryStreamExt as _;
use futures::future::join3;
use kv_checkers::restored_cut;
use kv_proto::levels::TRANSACTIONS;
use rand::RngExt as _;

use super::backup_operator::BackupOperator;
use super::context::{Context, Judgement};
use super::recorder::Recorder;
use crate::clients::connect;

const PREFIX: &str = "backup/";
const KEYS: u64 = 24;
const RESTORED_KEYSPACE: &str = "restored";

pub(super) async fn run(context: Context) -> Result<Judgement> {
    context.await_level(TRANSACTIONS).await;
    let recorder = Recorder::new(&context, context.any_keyspace()?);
    let restore = BackupOperator::new(&context, recorder.keyspace.name())?.back_up_and_restore(RESTORED_KEYSPACE);
    let (backup, (), ()) = join3(restore, write(&recorder, 0), write(&recorder, 1)).await;
    let Some(backup) = backup? else { return Ok(recorder.judge().await) };
    let restored = connect(&context.world)?.keyspace(RESTORED_KEYSPACE);
    let entries: Vec<_> = context.retry(|| restored.scan().prefix(PREFIX).stream().try_collect()).await?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let entries = entries.iter().map(|entry| (text(&entry.key), text(&entry.value))).collect();
    let (keys, violations) = restored_cut::check(&recorder.history.borrow(), backup, entries);
    context.count("restored_cut", keys);
    let mut judgement = recorder.judge().await;
    judgement.violations.extend(violations.iter().map(ToString::to_string));
    Ok(judgement)
}

async fn write(recorder: &Recorder, process: u64) {
    let mut rng = recorder.context.rng(process);
    while recorder.context.pace(&mut rng).await {
        let first = rng.random_range(0..KEYS);
        let key = |offset: u64| format!("{PREFIX}{:02}", (first + offset) % KEYS);
        match rng.random_range(0..4) {
            0 => recorder.put(process, key(0)).await,
            1 => recorder.delete(process, key(0)).await,
            _ => {
                let entries = [0, KEYS / 2].map(|offset| (key(offset), recorder.value()));
                recorder.write_many(process, recorder.keyspace.batch(), entries.into()).await
            }
        };
    }
}
