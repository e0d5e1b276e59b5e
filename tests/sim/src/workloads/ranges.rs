//! Range deletions, counts, reverse scans and watches from a version, in the range keyspace.
//!
//! Invariants: a range is abandoned after a failed call, because that call may still take effect.
//!
//! Not here: the steps of a round and their rules (`kv_checkers::objects::range`).

use std::time::Duration;

use anyhow::{Result, bail};
use futures::TryStreamExt as _;
use kv_checkers::objects::range::{self, Batch, Deletion, Round};
use kv_client::{BatchResult, Keyspace, Scan, Timestamp};
use kv_proto::levels::RANGE_CALLS;
use rand::RngExt as _;
use tokio::time::sleep;

use super::context::{Context, Judgement, tolerate};
use super::recorder::PAGE_SIZE;
use crate::watchers::change;

/// The keys of a round's first write.
const KEYS: usize = 8;
/// Two writes, a count, two scans, two deletions and a watch.
const CALLS_PER_ROUND: usize = 8;
/// From the start of the deletion to the concurrent write.
const WRITE_DELAY_MS: std::ops::Range<u64> = 0..30;
/// Outlasts most faults, so that retried deletions are judged.
const DELETE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let keyspace = context.range_keyspace()?;
    context.await_level(RANGE_CALLS).await;
    let mut rng = context.rng(0);
    let mut judgement = Judgement::default();
    let mut abandoned = 0;
    while judgement.violations.is_empty() && context.pace(&mut rng).await {
        let write_delay = Duration::from_millis(rng.random_range(WRITE_DELAY_MS));
        match round(&context, &keyspace, &format!("ranges/{abandoned}/"), write_delay).await {
            Ok(round) => {
                // A deletion in several steps may miscount during a split or merge, which can happen at any time here.
                let is_exact = round.deletion.atomic && round.cleanup.atomic;
                let broken = range::judge(&round).into_iter().filter(|rule| is_exact || !rule.ends_with("miscounted"));
                judgement.violations.extend(broken.map(|rule| format!("{rule}: {round:?}")));
                judgement.operations += CALLS_PER_ROUND;
            }
            Err(error) => {
                tolerate(error.downcast()?)?;
                abandoned += 1;
            }
        }
    }
    Ok(judgement)
}

async fn round(context: &Context, keyspace: &Keyspace, prefix: &str, write_delay: Duration) -> Result<Round> {
    let key = |number: usize| format!("{prefix}{number:02}");
    let scan = || keyspace.scan().prefix(prefix).page_size(PAGE_SIZE);
    context.offer_split_key(keyspace, &key(KEYS / 2));
    let initial = write(keyspace, (1..=KEYS).map(key).collect()).await?;
    let count = scan().count().await?.try_into()?;
    let reversed = Some(list(scan().reverse()).await?);
    let concurrent = async {
        sleep(write_delay).await;
        write(keyspace, vec![key(0), key(KEYS + 1)]).await
    };
    let (concurrent, deletion) = tokio::try_join!(concurrent, delete(keyspace, prefix))?;
    let survivors = list(scan()).await?;
    let mut watch = keyspace.watch().prefix(prefix).after_version(Timestamp(initial.version)).await?;
    let cleanup = delete(keyspace, prefix).await?;
    let mut round = Round { initial, count, reversed, concurrent, deletion, survivors, cleanup, events: Vec::new() };
    while round.events.len() < round.changes() {
        // The checker reports the missing events.
        let Some(commit) = context.eventually(watch.try_next()).await.transpose()?.flatten() else { break };
        round.events.extend(commit.events.into_iter().map(change));
    }
    Ok(round)
}

async fn write(keyspace: &Keyspace, keys: Vec<String>) -> Result<Batch> {
    match keys.iter().fold(keyspace.batch(), |batch, key| batch.put(key, "0")).await? {
        BatchResult::Applied { version, .. } => Ok(Batch { keys, version: version.0 }),
        BatchResult::Refused { .. } => bail!("a batch without conditions was refused"),
    }
}

async fn list(scan: Scan) -> kv_client::Result<Vec<String>> {
    scan.stream().map_ok(|entry| String::from_utf8_lossy(&entry.key).into_owned()).try_collect().await
}

async fn delete(keyspace: &Keyspace, prefix: &str) -> Result<Deletion> {
    let done = keyspace.delete_prefix(prefix).timeout(DELETE_TIMEOUT).await.map_err(kv_client::Error::from)?;
    Ok(Deletion { deleted: done.deleted.try_into()?, atomic: done.atomic, version: done.version.0 })
}
