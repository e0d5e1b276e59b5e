//! Nodes that advertise DNS names find each other while DNS is stale, down or hanging, and never mistake another node
//! for a member whose address it has taken.

use anyhow::{Result, ensure};
use kv_proto::pb::admin::v1::ReplicaRole;
use kv_tests::clients::admin::Admin;
use kv_tests::cluster::named::{NUMBERS, NamedCluster};
use kv_tests::cluster::settings::Settings;
use kv_tests::ports::free_port;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;

use crate::cluster::readiness::await_probe;

async fn start() -> Result<NamedCluster> {
    NamedCluster::start(Settings::default().node_lines()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_moved_nodes_find_the_third_and_each_other_while_dns_is_stale() -> Result<()> {
    let mut cluster = start().await?;
    for number in [2, 3] {
        cluster.node_mut(number).kill().await?;
        cluster.move_to_new_host(number)?;
    }
    cluster.start_missing().await?;
    cluster.settled().await?;
    // Only node 1 can have told the two where the other is.
    cluster.node_mut(1).kill().await?;
    wait::until("a write without node 1", HANG_TIMEOUT, || cluster.write(2)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_restart_while_dns_is_down_or_hangs() -> Result<()> {
    let mut cluster = start().await?;
    for hangs in [false, true] {
        if hangs { cluster.dns.hang() } else { cluster.dns.fail() }?;
        for number in NUMBERS {
            cluster.node_mut(number).kill().await?;
        }
        cluster.move_to_new_host(3)?;
        cluster.start_missing().await?;
        cluster.settled().await?;
    }
    ensure!(cluster.node_mut(1).stop().await?.success(), "a hanging lookup does not prevent a graceful stop");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_at_the_former_address_of_a_member_is_not_mistaken_for_it() -> Result<()> {
    let mut cluster = start().await?;
    let (second, third) = (cluster.node(2).host(), cluster.node(3).host());
    for (number, host) in [(2, third), (3, second)] {
        cluster.node_mut(number).kill().await?;
        cluster.move_to_host(number, host)?;
    }
    cluster.start_missing().await?;
    cluster.settled().await?;

    // The first node of another cluster takes the address of this cluster's first node, which has the same id.
    cluster.node_mut(1).kill().await?;
    let directory = tempfile::tempdir()?;
    let mut foreign = NodeProcess::new(1, directory.path(), &[])?;
    foreign.move_to(Some(cluster.node(1).ports()))?;
    foreign.set_host(cluster.node(1).host());
    foreign.configure(&["bootstrap = true".to_owned(), "default_shards = 1".to_owned()])?;
    foreign.start().await?;
    await_probe(&foreign, "/readyz?rejoined", 200, "ok").await?;
    cluster.node_mut(3).kill().await?;
    cluster.node_mut(2).kill().await?;
    cluster.node_mut(2).start().await?;
    await_probe(cluster.node(2), "/readyz?rejoined", 503, "another node responds there").await?;

    cluster.move_to_new_host(1)?;
    cluster.start_missing().await?;
    cluster.settled().await?;
    ensure!(http::get(&foreign.http_address(), "/v1/keyspaces/default/keys/key").await?.0 == 404);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_new_volume_and_address_has_rejoined_only_once_it_votes_in_every_shard() -> Result<()> {
    let mut cluster = start().await?;
    cluster.node_mut(3).kill().await?;
    cluster.node(3).wipe()?;
    cluster.move_to_new_host(3)?;
    cluster.start_missing().await?;
    await_probe(cluster.node(3), "/readyz?rejoined", 200, "ok").await?;
    let mut admin = Admin::to(&cluster.node(3).address()).await?;
    let node = admin.node_status().await?.node_id;
    for shard in admin.catalog().await?.shards {
        let votes =
            shard.replicas.iter().any(|replica| replica.node_id == node && replica.role() == ReplicaRole::Voter);
        ensure!(votes, "node {node} does not vote in {shard:?}");
    }
    cluster.settled().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_on_the_wrong_port_neither_rejoins_nor_leads() -> Result<()> {
    let mut cluster = start().await?;
    // Node 2 votes for node 1 only if its own log is not longer.
    cluster.node_mut(2).kill().await?;
    wait::until("a write without node 2", HANG_TIMEOUT, || cluster.write(1)).await?;
    for number in [3, 1] {
        cluster.node_mut(number).kill().await?;
    }
    cluster.node_mut(1).move_to(Some([free_port()?, free_port()?]))?;
    cluster.move_to_host(1, cluster.node(1).host())?;
    // Of these two, only node 1 can ask for a vote, so it leads until node 3 returns.
    cluster.node_mut(2).start().await?;
    cluster.node_mut(1).start().await?;
    wait::until("node 1 to lead", HANG_TIMEOUT, || cluster.write(1)).await?;
    cluster.start_missing().await?;
    await_probe(cluster.node(1), "/readyz?rejoined", 503, "the other nodes cannot connect to it at kv1.test").await?;
    ensure!(!Admin::to(&cluster.node(1).address()).await?.node_status().await?.may_lead);
    wait::until("a write through another node", HANG_TIMEOUT, || cluster.write(2)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_node_reports_a_hanging_lookup_as_a_dns_failure() -> Result<()> {
    let mut cluster = NamedCluster::prepare(Settings::default().node_lines())?;
    cluster.dns.hang()?;
    cluster.start_missing().await?;
    await_probe(cluster.node(1), "/readyz", 503, "data of a cluster: the DNS lookup of kv2.test timed out").await?;
    cluster.publish()?;
    cluster.settled().await
}
