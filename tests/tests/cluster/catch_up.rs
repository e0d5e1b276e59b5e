//! Nodes catch up after an outage without losing an acknowledged write.
//!
//! A follower whose missing entries were purged from the log receives a snapshot, and is not ready until it has
//! installed it. A node that lost its data directory rejoins with a new ID and replaces its old replicas.

mod empty_replicas;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::{NodeState, ReplicaRole, TransferLeaderRequest};
use kv_tests::clients::admin::Admin;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::Load;
use kv_tests::wait;
use kv_tier::choose;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn load() -> Load {
    Load { writers: choose(3, 12), ..Load::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_behind_the_purged_log_catches_up_by_snapshot() -> Result<()> {
    let settings = Settings::default().line("flush_interval = \"200ms\"").line("log_entries_kept = 100");
    let mut cluster = Cluster::start(settings).await?;
    let load = Load { value_bytes: 512, ..load() }.start(&cluster.client().await?);
    load.progress(200).await?;
    let had: Vec<(u64, u64)> = {
        let status = cluster.admin().await?.node_status().await?;
        status.replicas.iter().map(|replica| (replica.shard_id, replica.last_index)).collect()
    };
    cluster.node_mut(3).kill().await?;
    let mut admin = cluster.admin().await?;
    let shards: Vec<u64> =
        admin.shards("default").await?.into_iter().filter_map(|listing| Some(listing.shard?.shard_id)).collect();
    // A log is purged only once 256 entries lie beyond those that are kept. A busy machine needs minutes to write them.
    load.progress(shards.len() * (100 + 256)).await?;
    wait::until("the log that node 3 needs to be purged", WAIT_TIMEOUT, || {
        let (mut admin, shards, had) = (admin.clone(), shards.clone(), had.clone());
        async move {
            let status = admin.node_status().await?;
            for shard in shards {
                let replica = status
                    .replicas
                    .iter()
                    .find(|replica| replica.shard_id == shard)
                    .context("no replica of the shard")?;
                let (_, last) = had.iter().find(|(id, _)| *id == shard).context("the shard is new")?;
                ensure!(replica.purged_index > *last, "shard {shard} is purged to {}", replica.purged_index);
            }
            Ok(())
        }
    })
    .await?;
    load.progress(200).await?;
    cluster.restart(3).await?;
    load.progress(choose(50, 200)).await?;
    let load = load.stop().await?;

    // Node 3 becomes the leader of every shard, so that the final reads check its data.
    for shard in shards {
        wait::until(&format!("node 3 to lead shard {shard}"), WAIT_TIMEOUT, || {
            let mut admin = admin.clone();
            async move {
                if admin.leader(shard).await? != 3 {
                    let request = TransferLeaderRequest { shard_id: shard, to_node_id: 3, epoch: 0 };
                    admin.service().transfer_leader(request).await?;
                }
                ensure!(admin.leader(shard).await? == 3, "node 3 is not the leader yet");
                Ok(())
            }
        })
        .await?;
    }
    load.verify(&cluster.client().await?).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_is_ready_only_after_it_has_caught_up() -> Result<()> {
    let settings = Settings::default().shards(1).line("flush_interval = \"200ms\"").line("log_entries_kept = 10");
    // At this rate, the snapshot takes seconds.
    let mut cluster = Cluster::start(settings.line("snapshot_bytes_per_second = \"2MiB\"")).await?;
    let client = cluster.client().await?;
    let shard = *cluster.admin().await?.shard_ids("default").await?.first().context("one shard")?;
    let addresses = cluster.endpoints();
    let replica_on = async |node: usize| {
        let status = Admin::to(addresses.get(node - 1).context("three nodes")?).await?.node_status().await?;
        status.replicas.into_iter().find(|replica| replica.shard_id == shard).context("no replica of the shard")
    };
    cluster.node_mut(3).stop().await?;
    for key in 0..128 {
        let mut value = vec![0u8; 64 << 10];
        rand::fill(value.as_mut_slice());
        client.put(key.to_string(), value).await?;
    }
    let missed = wait::until("the log that node 3 needs to be purged", WAIT_TIMEOUT, || async {
        client.put("more", "x").await?;
        let purged = replica_on(1).await?.purged_index.min(replica_on(2).await?.purged_index);
        ensure!(purged > 100, "the log is purged only up to {purged}");
        Ok(purged)
    })
    .await?;
    cluster.restart(3).await?;
    let has = replica_on(3).await?;
    ensure!(has.last_index.max(has.applied_index) >= missed, "node 3 is ready before it has index {missed}: {has:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_node_rejoins_with_a_new_id_and_replaces_its_replicas() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let load = load().start(&cluster.client().await?);
    load.progress(choose(100, 300)).await?;
    cluster.node_mut(3).kill().await?;
    cluster.node(3).wipe()?;
    load.progress(choose(50, 200)).await?;
    cluster.node_mut(3).start().await?;

    let mut admin = cluster.admin().await?;
    wait::until("node 4 to replace the replicas of node 3", WAIT_TIMEOUT, || {
        let mut admin = admin.clone();
        async move {
            let catalog = admin.catalog().await?;
            let lost = catalog.nodes.iter().find(|node| node.node_id == 3).context("node 3 is not in the catalog")?;
            let gone = [NodeState::Lost, NodeState::Removed];
            ensure!(gone.contains(&lost.state()), "node 3 is {:?}", lost.state());
            ensure!(catalog.nodes.iter().any(|node| node.node_id == 4), "node 4 has not joined");
            for shard in &catalog.shards {
                let on = |node| shard.replicas.iter().find(|replica| replica.node_id == node);
                ensure!(on(3).is_none(), "shard {} still has a replica on node 3", shard.shard_id);
                let voter = on(4).is_some_and(|replica| replica.role() == ReplicaRole::Voter);
                ensure!(voter, "shard {} has no voter on node 4", shard.shard_id);
            }
            Ok(())
        }
    })
    .await?;
    // Node 4 is a voter now, so the cluster tolerates the loss of another node.
    cluster.node_mut(2).kill().await?;
    load.progress(choose(50, 200)).await?;
    cluster.restart(2).await?;
    load.verify().await?;
    let members = admin.catalog().await?.nodes;
    ensure!(members.len() == 4, "{members:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_log_is_purged_by_size_and_a_follower_catches_up_by_snapshot() -> Result<()> {
    let settings = Settings::default().shards(1).line("flush_interval = \"200ms\"").line("log_bytes_kept = \"256KiB\"");
    let mut cluster = Cluster::start(settings).await?;
    let shards = cluster.admin().await?.shards("default").await?;
    let shard =
        shards.first().and_then(|listing| listing.shard.as_ref()).context("the keyspace has no shard")?.shard_id;
    cluster.node_mut(3).kill().await?;
    let pace = Duration::from_millis(choose(100, 20));
    let load = Load { value_bytes: 16 << 10, pace, ..load() }.start(&cluster.client().await?);
    load.progress(choose(100, 400)).await?;
    wait::until("the log to be purged", WAIT_TIMEOUT, || async {
        let listing = cluster.admin().await?.shard(shard).await?;
        let leader = listing.replicas.iter().find(|replica| replica.role == "leader").context("no leader")?;
        // The limit on the number of entries alone would keep 10,000.
        ensure!(leader.purged_index > 0, "none of {} entries is purged", leader.last_index);
        ensure!(leader.last_index < 10_000, "the log has also reached its limit of entries");
        Ok(())
    })
    .await?;
    cluster.restart(3).await?;
    wait::until("node 3 to catch up", WAIT_TIMEOUT, || async {
        let listing = cluster.admin().await?.shard(shard).await?;
        let leader = listing.replicas.iter().find(|replica| replica.role == "leader").context("no leader")?;
        let third = listing.replicas.iter().find(|replica| replica.node_id == 3).context("no replica on node 3")?;
        ensure!(third.applied_index + 1000 > leader.applied_index && third.purged_index > 0, "{third:?}");
        Ok(())
    })
    .await?;
    load.verify().await?;
    cluster.finish().await
}
