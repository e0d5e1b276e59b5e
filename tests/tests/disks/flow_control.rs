//! While flushes are slow, flow control delays large writers before the Raft log, and RocksDB never stops the node. A
//! large entry on slow links is sent once.
//!
//! Whole bulk operations on starved nodes are tested in `pressure`, and slow syncs of the log in `slow_disks`.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::latest::as_maintenance;
use kv_client::{Client, Keyspace};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind, ReplicaStatus, SetBalanceRequest};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::BadDisk;
use kv_tests::faults::network::rules::{Party, Rule};
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};

/// A flush of 2 MiB takes this long, while the writers offer many MiB per second.
const FLUSH_DELAY: Duration = Duration::from_secs(6);
const VALUE_BYTES: usize = 256 << 10;
/// Far more data than the memtables hold when RocksDB stops writes.
const VALUES_MAX: usize = 1024;
const WRITERS: usize = 4;

/// Three nodes with memtables of 2 MiB, and the keyspaces `default` and `other` with one shard each.
struct Nodes {
    cluster: Cluster,
    disks: Vec<BadDisk>,
    client: Client,
}

impl Nodes {
    async fn start(directory: &Path) -> Result<Self> {
        let settings = Settings::default().shards(1).rare_elections().line("data_write_buffer = \"4MiB\"");
        let mut cluster = Cluster::start(settings.expect("cannot keep up")).await?;
        let mut disks = Vec::new();
        for number in 1..=3 {
            let disk = BadDisk::new(&directory.join(number.to_string()))?;
            cluster.node_mut(number).stop().await?;
            cluster.node_mut(number).preload(Some(disk.library()));
            cluster.restart(number).await?;
            disks.push(disk);
        }
        let mut admin = cluster.admin().await?;
        admin.service().set_balance(with_change_timeout(SetBalanceRequest { paused: true })).await?;
        let (name, kind) = ("other".to_owned(), KeyspaceKind::Range.into());
        admin.create_keyspace(CreateKeyspaceRequest { name, kind, ..CreateKeyspaceRequest::default() }).await?;
        cluster.voters(3).await?;
        let client = Client::builder().endpoints(cluster.endpoints()).timeout(HANG_TIMEOUT).connect().await?;
        client.keyspace("other").put("small", "value").await?;
        Ok(Self { cluster, disks, client })
    }

    /// Waits until the sum of a metric is above zero.
    async fn await_metric(&self, name: &str) -> Result<()> {
        wait::until(name, HANG_TIMEOUT, || async {
            ensure!(self.cluster.counter_total(name).await? > 0, "the metric is 0");
            Ok(())
        })
        .await
    }

    async fn finish(self) -> Result<()> {
        for stalls in ["kv_data_write_delays_total", "kv_data_write_stops_total"] {
            ensure!(self.cluster.counter_total(stalls).await? == 0, "{stalls} is not 0");
        }
        self.disks.iter().try_for_each(BadDisk::disarm)?;
        self.cluster.finish().await
    }
}

/// Returns a replica of the default keyspace that has this role. Retries, because a listing omits the replicas of a
/// node that responds late.
async fn replica_with_role(cluster: &Cluster, role: &str) -> Result<ReplicaStatus> {
    wait::until(&format!("a {role}"), HANG_TIMEOUT, || async {
        let shard = cluster.admin().await?.shards("default").await?.pop().context("no shard")?;
        shard.replicas.into_iter().find(|replica| replica.role == role).context("no replica has this role")
    })
    .await
}

async fn write_values(keyspace: &Keyspace, count: usize) -> Result<()> {
    let put = |number: usize| async move { keyspace.put(format!("large/{number}"), vec![7; VALUE_BYTES]).await };
    Ok(stream::iter(0..count).map(put).buffer_unordered(WRITERS).try_for_each(|_| async { Ok(()) }).await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn slow_flushes_pace_a_large_writer_and_let_a_small_one_through() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let nodes = Nodes::start(directory.path()).await?;
    nodes.disks.iter().try_for_each(|disk| disk.delay_table_syncs(FLUSH_DELAY))?;

    let small_writer = async {
        nodes.await_metric("kv_flow_rejected_writes_total").await?;
        for keyspace in ["other", "default"].map(|name| nodes.client.keyspace(name)) {
            for number in 0..20 {
                keyspace.put(format!("small/{number}"), "value").await?;
            }
        }
        anyhow::Ok(())
    };
    let keyspace = nodes.client.keyspace("default");
    tokio::select! {
        written = write_values(&keyspace, VALUES_MAX) => anyhow::bail!("the large writer ended: {written:?}"),
        written = small_writer => written?,
    }
    nodes.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn small_commands_that_copy_large_values_are_paced_by_the_size_of_the_copies() -> Result<()> {
    const KEYS: usize = 8;
    let directory = tempfile::tempdir()?;
    let nodes = Nodes::start(directory.path()).await?;
    let keyspace = &nodes.client.keyspace("default");
    write_values(keyspace, KEYS).await?;
    nodes.disks.iter().try_for_each(|disk| disk.delay_table_syncs(FLUSH_DELAY))?;

    let expire =
        |number: usize| async move { keyspace.expire(format!("large/{}", number % KEYS), HANG_TIMEOUT * 10).await };
    let expiries = stream::iter(0..VALUES_MAX).map(expire).buffer_unordered(WRITERS).try_for_each(|_| async { Ok(()) });
    tokio::select! {
        expired = expiries => anyhow::bail!("the writer ended: {expired:?}"),
        rejected = nodes.await_metric("kv_flow_rejected_writes_total") => rejected?,
    }
    nodes.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_follower_paces_only_bulk_writes_and_catches_up() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let nodes = Nodes::start(directory.path()).await?;
    let follower = usize::try_from(replica_with_role(&nodes.cluster, "follower").await?.node_id)?;
    nodes.disks[follower - 1].delay_table_syncs(FLUSH_DELAY)?;
    let keyspace = nodes.client.keyspace("default");

    tokio::select! {
        written = as_maintenance(write_values(&keyspace, VALUES_MAX)) => anyhow::bail!("the load ended: {written:?}"),
        rejected = nodes.await_metric("kv_flow_rejected_writes_total") => rejected?,
    }
    // The follower would stall on these writes if it accepted them all.
    write_values(&keyspace, 128).await?;

    nodes.disks[follower - 1].disarm()?;
    wait::until("the follower to catch up", HANG_TIMEOUT, || async {
        let shard = nodes.cluster.admin().await?.shards("default").await?.pop().context("no shard")?;
        let applied: Vec<_> = shard.replicas.iter().map(|replica| replica.applied_index).collect();
        ensure!(applied.len() == 3 && applied.iter().all(|index| *index == applied[0]), "{applied:?}");
        Ok(())
    })
    .await?;
    nodes.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_that_occupies_the_links_for_seconds_is_sent_once_and_keeps_its_leader() -> Result<()> {
    const BYTES: usize = 1_000_000;
    // In the gate, a node that pauses for seconds must not cause an election. The entry then occupies the links for
    // 12.5 s, which is still longer than a leader lease and an election timeout together.
    let settings = Settings::default().shards(1).breakable().expect("WARN*the round-trip time to a peer");
    let tolerant = settings.clone().line("election_timeout_min = \"4s\"").line("election_timeout_max = \"4500ms\"");
    let (settings, link_bytes_per_second) = choose((tolerant, 80_000), (settings, 125_000));
    let cluster = Cluster::start(settings).await?;
    cluster.admin().await?.service().set_balance(with_change_timeout(SetBalanceRequest { paused: true })).await?;
    let client = Client::builder().endpoints(cluster.endpoints()).timeout(HANG_TIMEOUT).connect().await?;
    client.put("key", "small").await?;
    let before = replica_with_role(&cluster, "leader").await?;

    let rules = cluster.network().context("the cluster has no proxies")?.rules();
    let slow = Rule { link_bytes_per_second, ..Rule::default() };
    rules.begin((1..=3).flat_map(|from| (1..=3).map(move |to| (Party::Node(from), Party::Node(to), slow))).collect());
    let sent = || cluster.counter_total("kv_raft_compression_input_bytes_total");
    let sent_before = sent().await?;
    client.put("key", std::iter::repeat_with(rand::random).take(BYTES).collect::<Vec<u8>>()).await?;
    let sent = sent().await? - sent_before;
    rules.heal();

    let after = replica_with_role(&cluster, "leader").await?;
    ensure!((after.term, after.last_index) == (before.term, before.last_index + 1), "{before:?} became {after:?}");
    ensure!(sent < 3 * BYTES as u64, "{sent} bytes were sent to two followers");
    cluster.finish().await
}
