//! Two workloads that read the past, beside a writer whose batches span shards: snapshot reads and stale reads.
//!
//! Not here: linearizable and lease reads (the main load of storms and of the simulation).

use std::time::Duration;

use anyhow::Result;
use kv_checkers::history::{Call, Mode};
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};

use crate::client::RecordingClient;
use crate::context::{Context, Judgement};

const KEYS: u32 = 6;
const WRITER: u64 = 0;
const READER: u64 = 1;
const STALENESS_MS: std::ops::Range<u64> = 50..1_000;
/// The lifetimes of snapshots. Most end during a run, and are still read afterwards.
const KEEP_MS: std::ops::Range<u64> = 1_000..20_000;

/// Reads at new snapshots, at earlier ones, and at the commit timestamps of earlier writes.
pub(super) async fn snapshots(context: Context) -> Result<Judgement> {
    const PREFIX: &str = "snapshots/";
    let client = RecordingClient::new(&context, context.any_keyspace()?);
    let read = async {
        let mut rng = context.rng(READER);
        let mut snapshots = Vec::new();
        while context.pace(&mut rng).await {
            let at = match rng.random_range(0..4) {
                0 => {
                    let snapshot = client.keyspace.snapshot().keep(Duration::from_millis(rng.random_range(KEEP_MS)));
                    snapshots.extend(snapshot.await.map(|snapshot| snapshot.timestamp().0));
                    snapshots.last().copied()
                }
                1 => client.recorder.with(|history| {
                    history.operations.iter().filter_map(|write| write.outcome.written()).choose(&mut rng)
                }),
                _ => snapshots.choose(&mut rng).copied(),
            };
            let Some(mode) = at.map(|at| Mode::Snapshot { at }) else { continue };
            match rng.random_range(0..3) {
                0 => client.read(READER, any_key(PREFIX, &mut rng), mode).await,
                1 => {
                    let keys = (0..KEYS).map(|number| key(PREFIX, number)).collect();
                    client.call(READER, Call::ReadMany { keys, mode }).await
                }
                _ => client.scan(READER, PREFIX, mode).await,
            };
        }
    };
    tokio::join!(write(&client, PREFIX), read);
    Ok(client.judge().await)
}

/// Reads with bounded staleness, and scans with and without a bound.
pub(super) async fn stale(context: Context) -> Result<Judgement> {
    const PREFIX: &str = "stale/";
    let client = RecordingClient::new(&context, context.any_keyspace()?);
    let read = async {
        let mut rng = context.rng(READER);
        while context.pace(&mut rng).await {
            let bounded = Mode::Stale { max_ms: rng.random_range(STALENESS_MS) };
            match rng.random_range(0..6) {
                0 => client.scan(READER, PREFIX, Mode::Stale { max_ms: 0 }).await,
                1 | 2 => client.scan(READER, PREFIX, bounded).await,
                _ => client.read(READER, any_key(PREFIX, &mut rng), bounded).await,
            };
        }
    };
    tokio::join!(write(&client, PREFIX), read);
    Ok(client.judge().await)
}

async fn write(client: &RecordingClient, prefix: &str) {
    let mut rng = client.context.rng(WRITER);
    while client.context.pace(&mut rng).await {
        if rng.random_bool(0.6) {
            client.put(WRITER, any_key(prefix, &mut rng)).await;
        } else {
            let first = rng.random_range(0..KEYS);
            client.put_many(WRITER, (first..first + KEYS / 2).map(|number| key(prefix, number)).collect()).await;
        }
    }
}

fn key(prefix: &str, number: u32) -> String {
    format!("{prefix}{}", number % KEYS)
}

fn any_key(prefix: &str, rng: &mut StdRng) -> String {
    key(prefix, rng.random_range(0..KEYS))
}
