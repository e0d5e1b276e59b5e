//! Puts, deletes and reads of one contended key, which must be linearizable.
//!
//! Not here: range deletions (ranges).

use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use futures::future::join_all;
use kv_checkers::history::Mode;
use rand::RngExt as _;

use crate::client::RecordingClient;
use crate::context::{Context, Judgement};

const PROCESSES: u64 = 2;
/// A key with deletes is judged by a search, which stays within its limit even if all these calls have unknown
/// outcomes.
const CALLS_PER_KEY: u64 = 14;

pub(super) async fn run(context: Context) -> Result<Judgement> {
    let client = RecordingClient::new(&context, context.any_keyspace()?);
    let calls = AtomicU64::new(0);
    join_all((0..PROCESSES).map(|process| work(&client, process, &calls))).await;
    Ok(client.judge().await)
}

async fn work(client: &RecordingClient, process: u64, calls: &AtomicU64) {
    let mut rng = client.context.rng(process);
    while client.context.pace(&mut rng).await {
        let key = format!("deletes/{}", calls.fetch_add(1, Ordering::Relaxed) / CALLS_PER_KEY);
        match rng.random_range(0..4) {
            0 => client.delete(process, key).await,
            1 => client.put(process, key).await,
            _ => client.read(process, key, Mode::Linearizable).await,
        };
    }
}
