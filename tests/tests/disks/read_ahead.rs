//! Leaders and followers read the uncached keys of entries and batches ahead, and return the same results.
//!
//! The unit tests of kv-raft (`state_machine::tests::read_ahead`) count the concurrent reads.

use anyhow::{Context as _, Result, ensure};
use kv_tests::cluster::settings::Settings;
use kv_tests::cluster::{Cluster, replicas};
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::recorder::Recorder;
use redis::{Commands as _, Connection};
use tokio::task::block_in_place;

const READ_AHEAD_KEYS: &str = "kv_read_ahead_keys_total";
const KEYS: u64 = 200;

fn keys(prefix: &str) -> Vec<String> {
    (0..KEYS).map(|number| format!("{prefix}{number:03}")).collect()
}

fn value(key: &str) -> String {
    key.repeat(200)
}

/// Returns a value that goes to a blob file, which neither the reads of neighbouring keys nor background searches cache.
fn large_value(key: &str) -> String {
    key.repeat(1200)
}

fn connect(address: &str) -> Result<Connection> {
    let connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
    connection.set_read_timeout(Some(HANG_TIMEOUT))?;
    Ok(connection)
}

#[tokio::test(flavor = "multi_thread")]
async fn deletions_and_batches_of_reads_load_their_keys_ahead_after_a_restart() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    let recorder = Recorder::new(0);
    let addresses = cluster.enable_redis_ports().await?;
    let address = addresses.first().context("a Redis port")?;
    cluster.create_database(0).await?;
    let (deleted, read, strings) = (keys("deleted"), keys("read"), keys("string"));
    let client = cluster.client().await?;
    deleted.iter().fold(client.batch(), |batch, key| batch.put(key.clone(), value(key))).await?;
    read.iter().fold(client.batch(), |batch, key| batch.put(key.clone(), large_value(key))).await?;
    let pairs: Vec<_> = strings.iter().map(|key| (key, large_value(key))).collect();
    let write = || async { block_in_place(|| Ok(connect(address)?.mset::<_, _, ()>(&pairs)?)) };
    wait::until("the database", HANG_TIMEOUT, write).await?;
    // Afterwards every replica has applied the keys, so its restart leaves them in files only.
    replicas::check_all(&cluster, &recorder).await?;
    for number in 1..=3 {
        cluster.node_mut(number).stop().await?;
    }
    cluster.start_all().await?;

    let client = cluster.client().await?;
    deleted.iter().fold(client.batch(), |batch, key| batch.delete(key.clone())).await?;
    replicas::check_all(&cluster, &recorder).await?;
    for number in 1..=3 {
        let loaded = cluster.counter_of_node(number, READ_AHEAD_KEYS).await?;
        ensure!(loaded >= KEYS / 2, "node {number} has read {loaded} deleted keys ahead");
    }

    let before_get = cluster.counter_total(READ_AHEAD_KEYS).await?;
    for (key, found) in read.iter().zip(client.batch_get(read.clone()).await?) {
        ensure!(found.is_some_and(|found| found.value == large_value(key)), "{key} has a wrong value");
    }
    let before_mget = cluster.counter_total(READ_AHEAD_KEYS).await?;
    ensure!(before_mget - before_get >= KEYS / 2, "the get has read {} keys ahead", before_mget - before_get);

    let mget = || async { block_in_place(|| Ok(connect(address)?.mget::<_, Vec<String>>(&strings)?)) };
    let found = wait::until("the Redis port", HANG_TIMEOUT, mget).await?;
    ensure!(found.iter().eq(pairs.iter().map(|(_, value)| value)), "MGET has returned wrong values");
    let loaded = cluster.counter_total(READ_AHEAD_KEYS).await? - before_mget;
    ensure!(loaded >= KEYS / 2, "MGET has read {loaded} keys ahead");
    ensure!(client.batch_get(deleted).await?.iter().all(Option::is_none), "a deleted key exists");
    cluster.finish().await
}
