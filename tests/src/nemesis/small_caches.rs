//! A storm whose nodes have caches that are too small. A reader cycles through more data than the caches hold, so that
//! the rows and blocks of the checked load are evicted several times a second.
//!
//! Not here: the storm itself (storm).

use std::cell::Cell;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_client::{Client, Consistency};
use serde_json::json;

use super::schedule::Schedule;
use super::storm::{self, StormRecord};
use crate::campaign::Campaign;
use crate::cluster::Cluster;
use crate::load::data_set::DataSet;
use crate::load::mixed::{self, MixedLoad};

/// The smallest caches that a node accepts.
pub(super) const SETTING: &str = "data_cache = \"1MiB\"";
const DATA_BYTES: u64 = 4 << 20;
const BATCH_KEYS: u64 = 128;
const READ_INTERVAL: Duration = Duration::from_millis(50);
/// Any replica may respond, so that the caches of followers evict too.
const ANY_REPLICA: Consistency = Consistency::Stale { max: Duration::ZERO };

/// Runs the storm beside the reader. Fails if the reader gets a wrong value, or reads too little to fill the caches.
pub(super) async fn run(
    cluster: &mut Cluster,
    schedule: &Schedule,
    load: MixedLoad,
    campaign: &mut Campaign,
) -> Result<StormRecord> {
    let client = mixed::client(&cluster.endpoints()).connect().await?;
    let data = DataSet::text_bytes(DATA_BYTES);
    for first in (0..data.keys).step_by(BATCH_KEYS as usize) {
        let numbers = first..first + BATCH_KEYS;
        let batch = numbers.fold(client.batch(), |batch, number| batch.put(key(number), data.value(number)));
        for part in batch.spread().await? {
            part.result?;
        }
    }
    let read_keys = Cell::new(0);
    let record = tokio::select! {
        record = storm::run_prepared(cluster, schedule, load) => record?,
        failed = keep_reading(&client, &data, &read_keys) => match failed? {},
    };
    campaign.describe(json!({"evicting_reads": read_keys.get()}));
    ensure!(read_keys.get() > data.keys, "the reader read only {} of its {} keys", read_keys.get(), data.keys);
    Ok(record)
}

/// No other key of a storm has this prefix.
fn key(number: u64) -> String {
    format!("filler/{number:06}")
}

/// Faults may fail a read, and a replica that lags may lack a key.
async fn keep_reading(client: &Client, data: &DataSet, read_keys: &Cell<u64>) -> Result<Infallible> {
    let mut first = 0;
    loop {
        tokio::time::sleep(READ_INTERVAL).await;
        let numbers = first..first + BATCH_KEYS;
        first = numbers.end % data.keys;
        let found = client.batch_get(numbers.clone().map(key)).consistency(ANY_REPLICA).await.unwrap_or_default();
        for (number, entry) in numbers.zip(found) {
            let Some(entry) = entry else { continue };
            ensure!(entry.value == data.value(number), "{} has a wrong value", key(number));
            read_keys.set(read_keys.get() + 1);
        }
    }
}
