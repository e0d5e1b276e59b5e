//! Two workloads that read the past, beside a writer whose batches span shards: snapshot reads and stale reads.
//!
//! Not here: linearizable and lease reads (`crate::clients`).

use anyhow::Result;
use kv_checkers::history::Mode;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};

use super::context::{Context, Judgement};
use super::recorder::Recorder;

const KEYS: u32 = 6;
const WRITER: u64 = 0;
const READER: u64 = 1;
const STALENESS_MS: std::ops::Range<u64> = 50..1_000;

/// Reads at new snapshots, at earlier ones, and at the commit timestamps of earlier writes.
pub(super) async fn snapshots(context: Context) -> Result<Judgement> {
    const PREFIX: &str = "snapshots/";
    let recorder = Recorder::new(&context, context.any_keyspace()?);
    let read = async {
        let mut rng = context.rng(READER);
        let mut snapshots = Vec::new();
        while context.pace(&mut rng).await {
            let at = match rng.random_range(0..4) {
                0 => {
                    snapshots.extend(recorder.keyspace.snapshot().await.map(|snapshot| snapshot.timestamp().0));
                    snapshots.last().copied()
                }
                1 => recorder
                    .history
                    .borrow()
                    .operations
                    .iter()
                    .filter_map(|write| write.outcome.written())
                    .choose(&mut rng),
                _ => snapshots.choose(&mut rng).copied(),
            };
            let Some(mode) = at.map(|at| Mode::Snapshot { at }) else { continue };
            match rng.random_range(0..3) {
                0 => recorder.read(READER, any_key(PREFIX, &mut rng), mode).await,
                1 => recorder.read_many(READER, (0..KEYS).map(|number| key(PREFIX, number)).collect(), mode).await,
                _ => recorder.scan(READER, PREFIX, mode).await,
            };
        }
    };
    tokio::join!(write(&recorder, PREFIX), read);
    Ok(recorder.judge().await)
}

/// Reads with bounded staleness, and scans with and without a bound.
pub(super) async fn stale(context: Context) -> Result<Judgement> {
    const PREFIX: &str = "stale/";
    let recorder = Recorder::new(&context, context.any_keyspace()?);
    let read = async {
        let mut rng = context.rng(READER);
        while context.pace(&mut rng).await {
            let bounded = Mode::Stale { max_ms: rng.random_range(STALENESS_MS) };
            match rng.random_range(0..6) {
                0 => recorder.scan(READER, PREFIX, Mode::Stale { max_ms: 0 }).await,
                1 | 2 => recorder.scan(READER, PREFIX, bounded).await,
                _ => recorder.read(READER, any_key(PREFIX, &mut rng), bounded).await,
            };
        }
    };
    tokio::join!(write(&recorder, PREFIX), read);
    Ok(recorder.judge().await)
}

async fn write(recorder: &Recorder, prefix: &str) {
    let mut rng = recorder.context.rng(WRITER);
    while recorder.context.pace(&mut rng).await {
        if rng.random_bool(0.6) {
            recorder.put(WRITER, any_key(prefix, &mut rng)).await;
        } else {
            let first = rng.random_range(0..KEYS);
            let entries = (first..first + KEYS / 2).map(|number| (key(prefix, number), recorder.value())).collect();
            recorder.write_many(WRITER, recorder.keyspace.batch(), entries).await;
        }
    }
}

fn key(prefix: &str, number: u32) -> String {
    format!("{prefix}{}", number % KEYS)
}

fn any_key(prefix: &str, rng: &mut StdRng) -> String {
    key(prefix, rng.random_range(0..KEYS))
}
