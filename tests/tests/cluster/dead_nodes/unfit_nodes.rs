//! A node that runs but cannot work loses its leaderships, although it still sends heartbeats, and says why.
//!
//! Not here: how long that takes (the simulation and the failover benchmark); uniformly slow disks (`disks::slow_disks`).

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::{
    CreateKeyspaceRequest, DeleteKeyspaceRequest, NodeStatus, SetBalanceRequest, UnfitCause,
};
use kv_tests::clients::admin::{Admin, with_change_timeout};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::BadDisk;
use kv_tests::faults::network::rules::{self, Link, Party, Rule, Rules};
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;

use super::voters;
use crate::cluster::readiness::await_probe;

/// The node that leads all shards, including the catalog's, and then becomes unfit.
const UNFIT: usize = 1;
const HEALTHY: usize = 2;

fn settings() -> Settings {
    Settings::default().shards(1).production_timeouts().expect("WARN")
}

async fn admin(cluster: &Cluster, node: usize) -> Result<Admin> {
    Admin::to(&cluster.node(node).address()).await
}

async fn status(cluster: &Cluster, node: usize) -> Result<NodeStatus> {
    admin(cluster, node).await?.node_status().await
}

async fn start_with_bad_disk(settings: Settings, directory: &Path) -> Result<(Cluster, BadDisk)> {
    let mut cluster = Cluster::start(settings).await?;
    let disk = BadDisk::new(directory)?;
    cluster.node_mut(UNFIT).stop().await?;
    cluster.node_mut(UNFIT).preload(Some(disk.library()));
    cluster.restart(UNFIT).await?;
    hibernate_under_the_unfit_node(&cluster).await?;
    Ok((cluster, disk))
}

async fn start_with_proxies() -> Result<(Cluster, Rules)> {
    let cluster = Cluster::start(settings().breakable()).await?;
    hibernate_under_the_unfit_node(&cluster).await?;
    let rules = cluster.network().context("the cluster has no proxies")?.rules().clone();
    Ok((cluster, rules))
}

async fn hibernate_under_the_unfit_node(cluster: &Cluster) -> Result<()> {
    cluster.voters(3).await?;
    cluster.admin().await?.service().set_balance(with_change_timeout(SetBalanceRequest { paused: true })).await?;
    wait::until("the node to lead all shards, hibernated", HANG_TIMEOUT, || async {
        let replicas = status(cluster, UNFIT).await?.replicas;
        if replicas.iter().any(|replica| replica.role != "leader") {
            cluster.admin().await?.lead_all(UNFIT as u64).await;
        }
        ensure!(replicas.iter().all(|replica| replica.role == "leader" && replica.hibernated), "{replicas:?}");
        Ok(())
    })
    .await
}

async fn await_write(cluster: &Cluster, node: usize) -> Result<()> {
    wait::until(&format!("a write through node {node}"), HANG_TIMEOUT, || async {
        let path = "/v1/keyspaces/default/keys/key?timeout=2s";
        let response = http::send(&cluster.node(node).http_address(), "PUT", path, r#"{"value": "value"}"#).await?;
        ensure!((200..300).contains(&response.status), "{}: {}", response.status, response.body);
        Ok(())
    })
    .await
}

/// Waits until the node leads nothing, and until it and a peer both report the cause.
async fn await_unfit(cluster: &Cluster, cause: UnfitCause) -> Result<()> {
    wait::until("the node to be unfit, and to lead no shard", HANG_TIMEOUT, || async {
        let (own, other) = (status(cluster, UNFIT).await?, status(cluster, HEALTHY).await?);
        let peer = other.peers.iter().find(|peer| peer.node_id == own.node_id).context("no peer")?;
        for unfitness in [own.unfitness, peer.unfitness] {
            ensure!(unfitness.map(|unfitness| unfitness.cause()) == Some(cause), "{unfitness:?}");
        }
        ensure!(!own.may_lead && own.replicas.iter().all(|replica| replica.role != "leader"), "{own:?}");
        let gauge = format!("kv_unfit{{cause=\"{}\"}}", cause.label());
        ensure!(cluster.counter_of_node(UNFIT, &gauge).await? == 1);
        Ok(())
    })
    .await
}

/// Checks that the data and the catalog accept writes during a fault, and that the node is on probation after it.
async fn rides_through(cluster: &Cluster, cause: UnfitCause, heal: impl FnOnce() -> Result<()>) -> Result<()> {
    await_write(cluster, HEALTHY).await?;
    wait::until("a change of the catalog", HANG_TIMEOUT, || async {
        let request = SetBalanceRequest { paused: false };
        admin(cluster, HEALTHY).await?.service().set_balance(request).await?;
        Ok(())
    })
    .await?;
    await_unfit(cluster, cause).await?;
    await_probe(cluster.node(UNFIT), "/readyz", 503, cause.description()).await?;
    if cause == UnfitCause::NoOutboundLinks {
        let mut request = tonic::Request::new(SetBalanceRequest { paused: false });
        request.set_timeout(HANG_TIMEOUT * 2);
        let mut admin = admin(cluster, UNFIT).await?;
        let result = tokio::time::timeout(HANG_TIMEOUT, admin.service().set_balance(request)).await;
        ensure!(result.context("the node holds an edit that it cannot forward")?.is_err());
    }

    heal()?;
    await_probe(cluster.node(UNFIT), "/readyz?verbose", 200, "[!] fitness: it has recovered").await?;
    ensure!(status(cluster, UNFIT).await?.probation_ms > 0);
    await_write(cluster, UNFIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_whose_disk_hangs_is_replaced() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, disk) = start_with_bad_disk(settings(), directory.path()).await?;
    disk.hang_syncs()?;
    rides_through(&cluster, UnfitCause::HungDisk, || disk.disarm()).await?;
    cluster.finish().await
}

async fn a_cut_off_leader_is_replaced(links: Vec<Link>, cause: UnfitCause) -> Result<()> {
    let (cluster, rules) = start_with_proxies().await?;
    rules.begin(links);
    let heal = || {
        rules.heal();
        Ok(())
    };
    rides_through(&cluster, cause, heal).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_to_which_no_node_can_connect_is_replaced() -> Result<()> {
    a_cut_off_leader_is_replaced(rules::inbound(UNFIT, 3, Rule::dropped()), UnfitCause::NoInboundLinks).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hibernated_leader_that_can_connect_to_no_node_is_replaced() -> Result<()> {
    a_cut_off_leader_is_replaced(rules::outbound(UNFIT, 3, Rule::dropped()), UnfitCause::NoOutboundLinks).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resigned_leader_resumes_if_the_others_cannot_elect_a_successor() -> Result<()> {
    let (cluster, rules) = start_with_proxies().await?;
    let between_the_others = [(2, 3), (3, 2)].map(|(from, to)| (Party::Node(from), Party::Node(to), Rule::dropped()));
    rules.begin([rules::inbound(UNFIT, 3, Rule::dropped()), between_the_others.to_vec()].concat());
    cluster.node(UNFIT).await_log("resuming as the leader").await?;
    await_write(&cluster, UNFIT).await?;
    rules.heal();
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_replicas_of_a_node_whose_disk_stays_hung_are_rebuilt() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (mut cluster, disk) =
        start_with_bad_disk(settings().line("node_silence_max = \"2s\""), directory.path()).await?;
    cluster.join_node().await?;
    disk.hang_syncs()?;
    await_write(&cluster, HEALTHY).await?;
    wait::until("all shards to have three voters on other nodes", HANG_TIMEOUT, || async {
        for listing in admin(&cluster, HEALTHY).await?.shards("").await? {
            let voters = voters(&listing);
            ensure!(voters.len() == 3 && !voters.contains(&(UNFIT as u64)), "the voters are on {voters:?}");
        }
        Ok(())
    })
    .await?;
    disk.disarm()?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_hangs_keeps_its_replicas_until_it_has_saved_the_catalog() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, disk) = start_with_bad_disk(settings(), directory.path()).await?;
    let mut healthy = admin(&cluster, HEALTHY).await?;
    let shard = healthy.first_shard("default").await?;
    let has_replica = |status: &NodeStatus| status.replicas.iter().any(|replica| replica.shard_id == shard);
    disk.hang_syncs()?;
    await_write(&cluster, HEALTHY).await?;
    wait::until("the catalog to have a leader", HANG_TIMEOUT, || async {
        admin(&cluster, HEALTHY).await?.catch_up(HEALTHY as u64).await
    })
    .await?;
    await_unfit(&cluster, UnfitCause::HungDisk).await?;

    let deletion = DeleteKeyspaceRequest { name: "default".into(), ..Default::default() };
    healthy.service().delete_keyspace(with_change_timeout(deletion)).await?;
    let removal = wait::until("the node to learn that the shard is removed", HANG_TIMEOUT, || async {
        let catalog = admin(&cluster, UNFIT).await?.catalog().await?;
        ensure!(catalog.shards.iter().all(|listed| listed.shard_id != shard));
        Ok(catalog.version)
    })
    .await?;
    // A node that acted on the removal would have done so before the next catalog arrives.
    healthy.service().set_balance(with_change_timeout(SetBalanceRequest { paused: false })).await?;
    wait::until("the node to learn of a later change", HANG_TIMEOUT, || async {
        ensure!(admin(&cluster, UNFIT).await?.catalog().await?.version > removal);
        Ok(())
    })
    .await?;
    let hung = status(&cluster, UNFIT).await?;
    ensure!(has_replica(&hung) && hung.catalog_version < removal, "{hung:?}");

    disk.disarm()?;
    wait::until("the node to destroy its replica", HANG_TIMEOUT, || async {
        ensure!(!has_replica(&status(&cluster, UNFIT).await?));
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[ignore = "long tier: a disk counts as slow after half a minute"]
#[tokio::test(flavor = "multi_thread")]
async fn an_idle_node_with_a_slow_disk_transfers_its_leaderships_and_receives_none() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (cluster, disk) = start_with_bad_disk(settings(), directory.path()).await?;
    disk.delay_syncs(Duration::from_millis(500))?;
    await_write(&cluster, HEALTHY).await?;
    await_unfit(&cluster, UnfitCause::SlowDisk).await?;
    await_probe(cluster.node(UNFIT), "/readyz?verbose", 200, "[!] fitness: its disk is much slower").await?;

    let mut admin = admin(&cluster, HEALTHY).await?;
    admin.create_keyspace(CreateKeyspaceRequest { name: "later".into(), ..Default::default() }).await?;
    await_unfit(&cluster, UnfitCause::SlowDisk).await?;
    disk.disarm()?;
    await_probe(cluster.node(UNFIT), "/readyz?verbose", 200, "[!] fitness: it has recovered").await?;
    cluster.finish().await
}
