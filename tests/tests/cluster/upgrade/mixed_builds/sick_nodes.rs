//! A sick node in a cluster whose node 1 runs 0.1.1, which knows nothing of fitness.
//!
//! A sick leader of this build is replaced, for which the old node must vote. A sick follower of the old build stops
//! no shard.

use anyhow::{Context as _, Result};
use kv_proto::pb::v1::{PutRequest, WrongNode};
use kv_tests::clients::raw;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::BadDisk;
use kv_tests::faults::network::rules::{Rule, inbound, outbound};
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

use super::{MixedCluster, NODES, QUIET, STEP_ENTRIES, header};
use crate::cluster::upgrade::{FIFTH, replicas_on};

const OLD: usize = 1;
const NEW: usize = 2;
const OTHER_NEW: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Sickness {
    HungDisk,
    DroppedInbound,
    DroppedOutbound,
}

impl Sickness {
    fn begin(self, mixed: &MixedCluster, number: usize, disk: &BadDisk) -> Result<()> {
        mixed.step(format!("node {number} falls sick: {self:?}"));
        let links = match self {
            Self::HungDisk => return disk.hang_syncs(),
            Self::DroppedInbound => inbound(number, NODES.len(), Rule::dropped()),
            Self::DroppedOutbound => outbound(number, NODES.len(), Rule::dropped()),
        };
        mixed.cluster.network().context("the network has no proxies")?.rules().begin(links);
        Ok(())
    }
}

async fn heal(mixed: &MixedCluster, disk: &BadDisk) -> Result<()> {
    mixed.step("heal".to_owned());
    disk.disarm()?;
    mixed.cluster.network().context("the network has no proxies")?.rules().heal();
    mixed.cluster.ready().await?;
    mixed.compare_replicas().await
}

async fn restart_on_bad_disk(mixed: &mut MixedCluster, number: usize) -> Result<BadDisk> {
    let node = mixed.cluster.node_mut(number);
    let disk = BadDisk::new(&node.data_dir().with_file_name("bad-disk"))?;
    node.stop().await?;
    node.preload(Some(disk.library()));
    mixed.cluster.restart(number).await?;
    Ok(disk)
}

/// Writes to the busy and to the quiet shard through each of these nodes.
async fn write_through(mixed: &MixedCluster, numbers: [usize; 2]) -> Result<()> {
    for (number, keyspace) in numbers.into_iter().flat_map(|number| [(number, "default"), (number, QUIET)]) {
        let header = Some(header(keyspace, WrongNode::Forward));
        let request = PutRequest { header, key: "probe".into(), value: "value".into(), ..PutRequest::default() };
        wait::until(&format!("a write to {keyspace} through node {number}"), HANG_TIMEOUT, || async {
            Ok(raw::kv(&mixed.cluster.node(number).address()).await?.put(request.clone()).await?)
        })
        .await?;
    }
    Ok(())
}

async fn all_shards_serve_beside_a_sick_node(sickness: Sickness) -> Result<()> {
    let settings = Settings::default().breakable().line("hibernate_after = \"5s\"").expect("WARN").expect("ERROR*disk");
    let Some(mut mixed) = MixedCluster::start(&[FIFTH], settings).await? else { return Ok(()) };
    let old_disk = restart_on_bad_disk(&mut mixed, OLD).await?;
    let new_disk = restart_on_bad_disk(&mut mixed, NEW).await?;

    mixed.lead_all(NEW).await?;
    mixed.wait_for_hibernation().await?;
    let led = replicas_on(&mixed.cluster, NEW).await?;
    sickness.begin(&mixed, NEW, &new_disk)?;
    write_through(&mixed, [OLD, OTHER_NEW]).await?;
    for replica in led {
        mixed.wait_for_election(replica.shard_id, replica.term, &[OLD, OTHER_NEW]).await?;
    }
    heal(&mixed, &new_disk).await?;

    // The recovered node is on probation, and every commit now needs it.
    mixed.lead_all(OTHER_NEW).await?;
    sickness.begin(&mixed, OLD, &old_disk)?;
    mixed.wait_for_commits(OTHER_NEW, mixed.busy_shard, STEP_ENTRIES).await?;
    write_through(&mixed, [NEW, OTHER_NEW]).await?;
    heal(&mixed, &old_disk).await?;
    mixed.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 7a65a026"]
async fn a_cluster_mixed_with_7a65a026_serves_while_a_disk_hangs() -> Result<()> {
    all_shards_serve_beside_a_sick_node(Sickness::HungDisk).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 7a65a026"]
async fn a_cluster_mixed_with_7a65a026_serves_while_connections_to_a_node_are_dropped() -> Result<()> {
    all_shards_serve_beside_a_sick_node(Sickness::DroppedInbound).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 7a65a026"]
async fn a_cluster_mixed_with_7a65a026_serves_while_connections_from_a_node_are_dropped() -> Result<()> {
    all_shards_serve_beside_a_sick_node(Sickness::DroppedOutbound).await
}
