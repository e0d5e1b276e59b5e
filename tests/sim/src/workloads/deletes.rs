//! Puts, deletes and reads of one contended key, which must be linearizable.
//!
//! Not here: range deletions (ranges).

use std::cell::Cell;

use anyhow::Result;
use futures::future::join_all;
use kv_checkers::history::Mode;
use rand::RngExt as _;

use super::context::{Context, Judgement};
use super::recorder::Recorder;

const PROCESSES: u64 = 2;
/// A key with deletes is judged by a search, which stays within its limit even if all these calls have unknown outcomes.
const CALLS_PER_KEY: u64 = 14;

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let recorder = Recorder::new(&context, context.any_keyspace()?);
    let calls = Cell::new(0);
    join_all((0..PROCESSES).map(|process| work(&recorder, process, &calls))).await;
    Ok(recorder.judge().await)
}

async fn work(recorder: &Recorder, process: u64, calls: &Cell<u64>) {
    let mut rng = recorder.context.rng(process);
    while recorder.context.pace(&mut rng).await {
        let key = format!("deletes/{}", calls.replace(calls.get() + 1) / CALLS_PER_KEY);
        match rng.random_range(0..4) {
            0 => recorder.delete(process, key).await,
            1 => recorder.put(process, key).await,
            _ => recorder.read(process, key, Mode::Linearizable).await,
        };
    }
}
