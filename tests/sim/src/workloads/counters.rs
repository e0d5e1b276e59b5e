//! Concurrent increments of one counter: none may be lost or applied twice.
//!
//! Not here: the rules (`kv_checkers::objects::counter`).

use std::time::Duration;

use anyhow::Result;
use futures::future::try_join_all;
use kv_checkers::objects::counter::{self, Call};
use kv_checkers::objects::{Timed, UNKNOWN};
use kv_client::{Keyspace, Outcome};
use kv_proto::levels::COUNTERS;

use super::context::{Context, Judgement};

const PROCESSES: u64 = 2;
/// Sorts after all other keys, so that splits of a range keyspace move it.
const KEY: &str = "~counter";
/// Outlasts most faults, because each unknown outcome could hide an increment that was applied twice.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let keyspace = context.any_keyspace()?;
    context.await_level(COUNTERS).await;
    let mut history =
        try_join_all((0..PROCESSES).map(|process| increment(&context, &keyspace, process))).await?.concat();
    context.healed().await;
    let invoke = context.now();
    let entry = context.retry(|| keyspace.get(KEY)).await?;
    let value = entry.map_or(Ok(0), |entry| String::from_utf8_lossy(&entry.value).parse())?;
    history.push(Timed { invoke, complete: context.now(), what: Call::Read(value) });
    let operations = history.iter().filter(|call| matches!(call.what, Call::Increment(Some(_)))).count();
    Ok(Judgement { operations, violations: counter::judge(&history) })
}

async fn increment(context: &Context, keyspace: &Keyspace, process: u64) -> Result<Vec<Timed<Call>>> {
    let mut rng = context.rng(process);
    let mut history = Vec::new();
    while context.pace(&mut rng).await {
        let invoke = context.now();
        let (complete, value) = match keyspace.increment(KEY, 1).timeout(TIMEOUT).await {
            Ok(incremented) => (context.now(), Some(incremented.value.try_into()?)),
            Err(error) if error.outcome() == Outcome::NotApplied => continue,
            Err(_) => (UNKNOWN, None),
        };
        history.push(Timed { invoke, complete, what: Call::Increment(value) });
    }
    Ok(history)
}
