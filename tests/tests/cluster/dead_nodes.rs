//! The replicas of a node that stays unreachable are replaced automatically, and no write is lost. The node remains a
//! member, and receives replicas again when it returns.
//!
//! Not here: nodes that an operator removes (`membership`), shards that lost their quorum (`recover_shard`).

mod unfit_nodes;

use std::time::Duration;

use anyhow::{Result, ensure};
use kv_proto::pb::admin::v1::{NodeState, ReplicaRole, ShardListing};
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::gate::eventually;
use kv_tests::load::Load;
use kv_tests::{http, wait};
use kv_tier::choose;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the nodes that hold a voter of the shard.
fn voters(listing: &ShardListing) -> Vec<u64> {
    let replicas = listing.shard.iter().flat_map(|shard| &shard.replicas);
    replicas.filter(|replica| replica.role() == ReplicaRole::Voter).map(|replica| replica.node_id).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unreachable_nodes_replicas_are_replaced_and_it_serves_again_after_returning() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(4).line("node_silence_max = \"2s\"")).await?;
    let endpoints = cluster.endpoints();
    let load = Load { writers: choose(1, 12), ..Load::default() }.start(&cluster.client().await?);
    load.progress(100).await?;
    cluster.node_mut(3).kill().await?;
    wait::until("the replicas of node 3 to be replaced", WAIT_TIMEOUT, || async {
        for listing in cluster.admin().await?.shards("").await? {
            let on = voters(&listing);
            ensure!(on.len() == 3 && !on.contains(&3), "{:?} has voters on {on:?}", listing.shard);
        }
        Ok(())
    })
    .await?;
    ensure!(cluster.admin().await?.node(3).await?.state() == NodeState::Active, "node 3 is no longer an active member");
    eventually("doctor to report the unreachable node", || async {
        let output = expect(&endpoints, &["doctor"], 5).await?.stdout;
        ensure!(output.contains("has not answered for") && output.contains("it holds no replica"), "{output}");
        Ok(())
    })
    .await?;

    // The node restarts with its old data directory.
    cluster.node_mut(3).start().await?;
    wait::until("node 3 to be given replicas again", WAIT_TIMEOUT, || async {
        let (status, output) = http::get(&cluster.node(3).http_address(), "/readyz").await?;
        ensure!(status == 200, "{status}: {output}");
        let holds = cluster.admin().await?.shards("").await?.iter().any(|listing| voters(listing).contains(&3));
        ensure!(holds, "node 3 holds no voter");
        Ok(())
    })
    .await?;
    load.progress(100).await?;
    load.verify().await?;
    cluster.finish().await
}
