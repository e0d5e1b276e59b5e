//! Concurrent increments of one counter: none may be lost or applied twice.
//!
//! Not here: the rules (`kv_checkers::objects::counter`).

use std::time::Duration;

use anyhow::Result;
use futures::future::try_join_all;
use kv_checkers::history::ApplyStatus;
use kv_checkers::objects::counter::{self, Call};
use kv_client::Keyspace;
use kv_proto::levels::COUNTERS;

use crate::calls::{failed, text};
use crate::context::{Context, Judgement};
use crate::recorder::ObjectHistory;

const PROCESSES: u64 = 2;
/// Sorts after all other keys, so that splits of a range keyspace move it.
pub const KEY: &str = "~counter";
/// Outlasts most faults, because each unknown outcome could hide an increment that was applied twice.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let keyspace = context.any_keyspace()?;
    let history = context.main_recorder().object();
    context.await_level(COUNTERS).await;
    try_join_all((0..PROCESSES).map(|process| increment(&context, &keyspace, &history, process))).await?;
    context.healed().await;
    let invoke = context.now();
    let entry = context.retry(|| keyspace.get(KEY)).await?;
    history.add(invoke, ApplyStatus::Applied, Call::Read(entry.map_or(Ok(0), |entry| text(&entry.value).parse())?));
    let history = history.take();
    let operations = history.iter().filter(|call| matches!(call.observed, Call::Increment(Some(_)))).count();
    Ok(Judgement { operations, violations: counter::judge(&history), ..Judgement::default() })
}

async fn increment(context: &Context, keyspace: &Keyspace, history: &ObjectHistory<Call>, process: u64) -> Result<()> {
    let mut rng = context.rng(process);
    while context.pace(&mut rng).await {
        let invoke = context.now();
        let (apply_status, value) = match keyspace.increment(KEY, 1).timeout(TIMEOUT).await {
            Ok(incremented) => (ApplyStatus::Applied, Some(incremented.value.try_into()?)),
            Err(error) => (failed(&error).apply_status(), None),
        };
        history.add(invoke, apply_status, Call::Increment(value));
    }
    Ok(())
}
