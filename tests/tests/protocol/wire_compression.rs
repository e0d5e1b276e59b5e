//! Appends, snapshots, responses and replication are compressed where both ends agree, also in clusters with nodes of
//! earlier releases.
//!
//! Compressed requests are tested in `request_compression`, the other clients in `tests/clients`, and REST in
//! `tests/web`.

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use kv_client::Client;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::replicas;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::network::rules::{Party, Rule};
use kv_tests::load::documents::{Documents, await_standby, leave_behind, spread_over_zones, with_short_log};
use kv_tests::servers::released;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::recorder::Recorder;

/// The bytes that compression has saved on `raft` or `response` traffic, once two readings agree.
async fn saved(cluster: &Cluster, traffic: &str) -> Result<u64> {
    let count = async |side: &str| cluster.counter_total(&format!("kv_{traffic}_compression_{side}_bytes_total")).await;
    wait::until("the counters to settle", HANG_TIMEOUT, || async {
        let output = count("output").await?;
        let input = count("input").await?;
        ensure!(count("output").await? == output);
        input.checked_sub(output).context("the output exceeds the input")
    })
    .await
}

async fn compressing_client(cluster: &Cluster) -> Result<Client> {
    let client = Client::builder().endpoints(cluster.endpoints()).timeout(HANG_TIMEOUT).attempt_timeout(HANG_TIMEOUT);
    Ok(client.keepalive(HANG_TIMEOUT, HANG_TIMEOUT).compression(true).connect().await?)
}

/// Writes the documents from several writers at once, until the nodes compress their appends.
async fn write_until_compressed(cluster: &Cluster, client: &Client, documents: &Documents) -> Result<()> {
    let parts = documents.divide(5);
    wait::until("appends to be compressed", HANG_TIMEOUT, || async {
        try_join_all(parts.iter().map(|part| part.write(client))).await?;
        ensure!(saved(cluster, "raft").await? > 0);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn appends_within_a_zone_are_compressed_only_on_a_slow_link() -> Result<()> {
    let settings = Settings::default().shards(1).breakable().expect("WARN*the round-trip time to a peer");
    let cluster = Cluster::start(settings).await?;
    cluster.voters(3).await?;
    let documents = Documents::json(1000);
    let client = cluster.client().await?;
    documents.write(&client).await?;
    let sent = cluster.counter_total("kv_raft_compression_input_bytes_total").await?;
    ensure!(sent > documents.bytes() && saved(&cluster, "raft").await? == 0, "a fast link was compressed");

    let rules = cluster.network().context("the cluster has no proxies")?.rules();
    let slow = Rule { link_bytes_per_second: 400_000, ..Rule::default() };
    rules.begin((1..=3).flat_map(|from| (1..=3).map(move |to| (Party::Node(from), Party::Node(to), slow))).collect());
    write_until_compressed(&cluster, &client, &documents).await?;
    rules.heal();
    replicas::check_all(&cluster, &Recorder::new(0)).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn appends_between_zones_are_halved_and_responses_are_compressed_on_request() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1)).await?;
    spread_over_zones(&cluster).await?;
    let documents = Documents::json(1000);
    let plain = cluster.client().await?;
    write_until_compressed(&cluster, &plain, &documents).await?;
    let before = saved(&cluster, "raft").await?;
    documents.write(&plain).await?;
    replicas::check_all(&cluster, &Recorder::new(0)).await?;
    ensure!(saved(&cluster, "raft").await? - before > documents.bytes(), "half of the bytes to each of two followers");

    documents.verify(&plain).await?;
    kvctl::expect(&cluster.endpoints(), &["scan"], 0).await?;
    ensure!(saved(&cluster, "response").await? == 0);
    documents.verify(&compressing_client(&cluster).await?).await?;
    let by_client = saved(&cluster, "response").await?;
    ensure!(by_client > documents.bytes() / 2);
    kvctl::expect(&cluster.endpoints(), &["scan", "--compression=zstd"], 0).await?;
    ensure!(saved(&cluster, "response").await? > by_client);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn one_setting_turns_compression_off() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1).line("compression = \"off\"")).await?;
    spread_over_zones(&cluster).await?;
    let documents = Documents::json(300);
    let client = compressing_client(&cluster).await?;
    documents.write(&client).await?;
    documents.verify(&client).await?;
    ensure!(saved(&cluster, "raft").await? == 0 && saved(&cluster, "response").await? == 0);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: retries on a busy machine would add bytes"]
async fn both_legs_of_replication_carry_half_the_bytes() -> Result<()> {
    let settings = Settings::default().nodes(1).shards(1).breakable();
    let primary = Cluster::start(settings.clone()).await?;
    let standby = Cluster::start(settings).await?;
    let writer = primary.client().await?;
    let reader = standby.client().await?;
    let documents = Documents::json(5000);
    documents.write(&writer).await?;
    let legs = [primary.traffic()?, standby.traffic()?];
    legs.iter().for_each(|leg| leg.reset());
    let replicator =
        kvctl::start(&standby.endpoints(), &["replicate", "run", "--from", &primary.endpoints().join(",")])?;
    await_standby(&writer, &reader).await?;
    let bytes = legs.map(|leg| leg.of_clients());
    ensure!(bytes.iter().all(|bytes| (1..documents.bytes() / 2).contains(bytes)), "{bytes:?}");
    documents.verify(&reader).await?;
    kvctl::stop(replicator).await?;
    primary.finish().await?;
    standby.finish().await
}

/// Writes under each node's leadership with a client that offers compression, and compares the replicas.
async fn write_through_each_leader(cluster: &Cluster, client: &Client, documents: &Documents) -> Result<()> {
    let shard = *cluster.admin().await?.shard_ids("default").await?.first().context("one shard")?;
    for node in 1..=3 {
        wait::until("the leader transfer", HANG_TIMEOUT, || async {
            let mut admin = cluster.admin().await?;
            admin.lead_all(node).await;
            ensure!(admin.leader(shard).await? == node);
            Ok(())
        })
        .await?;
        documents.write(client).await?;
        documents.verify(client).await?;
        replicas::check_all(cluster, &Recorder::new(0)).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds the first release"]
async fn the_first_release_works_beside_compressing_nodes() -> Result<()> {
    // A node cannot return to this release.
    upgrade_two_nodes(released::FIRST, false).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 10bc577"]
async fn release_10bc577_works_beside_compressing_nodes_also_after_a_rollback() -> Result<()> {
    upgrade_two_nodes(released::SECOND, true).await
}

async fn upgrade_two_nodes(release: &str, rolls_back: bool) -> Result<()> {
    let documents = Documents::json(1000);
    let Some(old) = released::binaries(release)? else { return Ok(()) };
    let mut cluster = Cluster::start(Settings { binaries: Some(old.clone()), ..Settings::default().shards(1) }).await?;
    cluster.voters(3).await?;
    let client = compressing_client(&cluster).await?;
    // The first release has no zones, and the second would refuse the setting after the rollback.
    if rolls_back {
        spread_over_zones(&cluster).await?;
    }
    let rollback = rolls_back.then_some((2, Some(old), false));
    // Only the second step leaves two nodes that compress.
    for (number, binaries, compresses) in [(1, None, false), (2, None, true)].into_iter().chain(rollback) {
        cluster.node_mut(number).stop().await?;
        cluster.node_mut(number).set_binaries(binaries);
        if !rolls_back {
            cluster.node(number).add_line("compression = \"eager\"")?;
        }
        cluster.restart(number).await?;
        let before = saved(&cluster, "raft").await?;
        write_through_each_leader(&cluster, &client, &documents).await?;
        ensure!((saved(&cluster, "raft").await? > before) == compresses, "{release}, node {number}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 10bc577"]
async fn a_released_node_installs_a_snapshot_of_zstd_files() -> Result<()> {
    let Some(old) = released::binaries(released::SECOND)? else { return Ok(()) };
    let mut cluster = Cluster::start(Settings { binaries: Some(old), ..with_short_log() }).await?;
    cluster.voters(3).await?;
    for number in [1, 2] {
        cluster.node_mut(number).stop().await?;
        cluster.node_mut(number).set_binaries(None);
        cluster.node(number).add_line("compression = \"eager\"")?;
        cluster.restart(number).await?;
    }
    let documents = Documents::json(5000);
    let client = cluster.client().await?;
    documents.write(&client).await?;
    leave_behind(&mut cluster, &client).await?;
    cluster.restart(3).await?;
    replicas::check_all(&cluster, &Recorder::new(0)).await?;
    let sent = cluster.counter_total("kv_snapshot_sent_bytes_total").await?;
    ensure!((documents.bytes() / 10..documents.bytes() * 45 / 100).contains(&sent), "{sent} of {}", documents.bytes());
    cluster.finish().await
}
