//! A restored keyspace gets the shard count or the split keys that it had at the time of the backup.

use anyhow::Result;
use kv_proto::keys::{self, Layout};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;

use super::{count, create};

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_keyspace_has_the_shards_of_its_backup() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = directory.path().display().to_string();
    let cluster = Cluster::start(Settings::default().nodes(1).shards(2)).await?;
    let (client, endpoints) = (cluster.client().await?, cluster.endpoints());
    let run = async |line: &str| kvctl::expect(&endpoints, &line.split(' ').collect::<Vec<_>>(), 0).await;
    run("keyspace create hash --shards 3").await?;
    run("keyspace create range --range --split m --split user:5 --split z").await?;
    for key in ["lemon", "mango", "user:49", "user:51"] {
        client.keyspace("hash").put(key, "value").await?;
        client.keyspace("range").put(key, "value").await?;
    }
    create(&endpoints, &target, &["--only", "hash,range"]).await?;
    run(&format!("backup restore {target} --rename hash=hash2 --rename range=range2")).await?;
    let mut admin = cluster.admin().await?;
    assert_eq!(admin.shard_ids("hash2").await?.len(), 3);
    let shards = admin.shards("range2").await?.into_iter().filter_map(|listing| listing.shard);
    let mut starts: Vec<_> = shards.filter_map(|shard| keys::decode(Layout::Range, &shard.start)).collect();
    starts.sort();
    assert_eq!(starts, ["", "m", "user:5"], "the shard from z on was empty");
    assert_eq!(count(&client, "range2").await?, 4);
    cluster.finish().await
}
