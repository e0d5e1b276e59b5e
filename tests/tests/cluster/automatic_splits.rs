//! The controller splits a shard that has outgrown its keyspace's split size, without an operator's request.
//!
//! Not here: splits under load and merges (`splits`).

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::settings::Settings;
use kv_tests::cluster::{Cluster, logs};
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

const VALUE_BYTES: usize = 100_000;

/// Returns a value that compression cannot shrink.
fn random_value(bytes: usize) -> Vec<u8> {
    let mut value = vec![0_u8; bytes];
    rand::fill(value.as_mut_slice());
    value
}

#[tokio::test(flavor = "multi_thread")]
async fn an_oversized_shard_is_split_unless_it_holds_a_single_key() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let kind = KeyspaceKind::Range.into();
    let request = CreateKeyspaceRequest { name: "single".into(), kind, ..Default::default() };
    cluster.admin().await?.create_keyspace(request).await?;
    let client = cluster.client().await?;
    // With its key, the value exceeds the split size.
    client.keyspace("single").put("key", random_value(1 << 20)).await?;
    for number in 0..16 {
        client.put(format!("key{number}"), random_value(VALUE_BYTES)).await?;
    }
    // The controller measures sizes when it starts, and then only every 30 seconds.
    cluster.node_mut(1).stop().await?;
    cluster.restart(1).await?;
    for keyspace in ["default", "single"] {
        expect(&cluster.endpoints(), &["keyspace", "update", keyspace, "--split-size", "1MiB"], 0).await?;
    }

    wait::until("the controller to try both shards", HANG_TIMEOUT, || async {
        ensure!(cluster.admin().await?.shard_ids("default").await?.len() > 1, "the keyspace has one shard");
        ensure!(logs::contains(&cluster.node(1).log(), "cannot split the shard now")?, "no split has failed");
        Ok(())
    })
    .await?;
    let entries = client.scan().stream().try_collect::<Vec<_>>().await?;
    ensure!(entries.len() == 16, "{} keys are left", entries.len());
    ensure!(entries.iter().all(|entry| entry.value.len() == VALUE_BYTES));
    ensure!(cluster.admin().await?.shard_ids("single").await?.len() == 1, "a shard with one key was split");
    cluster.finish().await
}
