//! Pipelined Redis reads get their own replies in order, through leaders and followers.
//!
//! Not here: which reads a connection submits together (kv-redis, `tests/read_groups`).

use anyhow::{Result, ensure};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use redis::{FromRedisValue, Pipeline};

/// A leader stops evaluating a batch at 1 MiB of replies, so it answers the reads of each hash tag in several parts.
const KEYS_PER_TAG: usize = 30;
const VALUE_BYTES: usize = 100_000;

async fn query<T: FromRedisValue>(address: &str, pipeline: &Pipeline) -> Result<T> {
    let attempt = || -> Result<T> {
        let mut connection = redis::Client::open(format!("redis://{address}"))?.get_connection()?;
        Ok(pipeline.query(&mut connection)?)
    };
    wait::until("a Redis pipeline to be served", HANG_TIMEOUT, || async { tokio::task::block_in_place(attempt) }).await
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_reads_with_large_replies_keep_their_order_on_every_node() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(2)).await?;
    cluster.create_database(0).await?;
    let addresses = cluster.enable_redis_ports().await?;
    let mut writes = redis::pipe();
    let mut reads = redis::pipe();
    let mut expected = Vec::new();
    // The two tags belong to different shards.
    for key in ["a", "b"].into_iter().flat_map(|tag| (0..KEYS_PER_TAG).map(move |number| format!("{{{tag}}}{number}")))
    {
        let value = key.repeat(VALUE_BYTES / key.len());
        writes.set(&key, &value);
        reads.get(&key).get(format!("{key} missing")).getrange(&key, 0, 3);
        let start = value.get(..4).map(str::to_owned);
        expected.extend([Some(value), None, start]);
    }
    for address in &addresses {
        query::<()>(address, &writes).await?;
        let replies: Vec<Option<String>> = query(address, &reads).await?;
        ensure!(replies == expected, "{address} mixed up the replies");
    }
    cluster.finish().await
}
