//! Holders that take turns with an exclusive lock and write the keys that it guards.
//!
//! Some holders send a guarded write long after they have lost the lock, as a paused process would.
//!
//! Not here: the rules (`kv_checkers::fenced`).

use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::join_all;
use kv_checkers::history::Turn;
use kv_proto::levels::LEASES;
use rand::RngExt as _;
use tokio::time::sleep;

use super::context::{Context, Judgement};
use super::recorder::Recorder;

const HOLDERS: u64 = 3;
const LOCK: &str = "lock";
/// In a hash keyspace, the first key shares the lock's shard.
const GUARDED: [&str; 2] = ["locks/{lock}", "locks/elsewhere"];
/// Shorter than many partitions.
const TTL: Duration = Duration::from_secs(2);
const WAIT_MAX: Duration = Duration::from_secs(3);
/// Between the two writes of a holder.
const HOLD_TIME: Duration = Duration::from_millis(300);

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let recorder = Recorder::new(&context, context.any_keyspace()?);
    context.await_level(LEASES).await;
    join_all((0..HOLDERS).map(|process| work(&recorder, process))).await;
    let acquired = context.eventually(context.retry(|| recorder.keyspace.lock(LOCK).ttl(TTL))).await;
    drop(acquired.context("the lock is not free although all holders have ended")??);
    Ok(recorder.judge().await)
}

async fn work(recorder: &Recorder, process: u64) {
    let mut rng = recorder.context.rng(process);
    while recorder.context.pace(&mut rng).await {
        let turn = take_turn(recorder, process, rng.random_range(1..=GUARDED.len()), rng.random_bool(0.3)).await;
        recorder.history.borrow_mut().turns.extend(turn);
    }
}

/// Writes the given number of guarded keys twice. Returns `None` if the lock was not acquired.
async fn take_turn(recorder: &Recorder, process: u64, keys: usize, is_late: bool) -> Option<Turn> {
    let Recorder { context, keyspace, .. } = recorder;
    let invoke = context.now();
    let lock = keyspace.lock(LOCK).ttl(TTL).within(WAIT_MAX).await.ok()??;
    let held = context.now();
    let token = lock.token().0;
    let entries = || GUARDED.iter().take(keys).map(|key| ((*key).to_owned(), recorder.value())).collect::<Vec<_>>();
    let (first, second) = (entries(), entries());
    let guarded = lock.guard(keyspace.batch());
    recorder.write_many(process, guarded.clone(), first.clone()).await;
    // Dropping the lock releases it.
    let kept = (!is_late).then_some(lock);
    sleep(HOLD_TIME).await;
    recorder.write_many(process, guarded, second.clone()).await;
    if let Some(lock) = kept {
        // If the release fails, the lock expires.
        let _ = lock.release().await;
    }
    Some(Turn { process, lock: LOCK.to_owned(), invoke, held, token, writes: [first, second].concat() })
}
