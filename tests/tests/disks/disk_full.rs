//! A node whose disk fills up transfers its leaderships and refuses writes, while reads and the other nodes continue.
//! No data is lost, and the node recovers without intervention when space is freed.

mod majority;
mod reserve;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::ReplicaStatus;
use kv_proto::pb::v1::{GetRequest, PutRequest};
use kv_tests::clients::admin::Admin;
use kv_tests::clients::raw::{self, header};
use kv_tests::cluster::logs;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::disk::SmallDisk;
use kv_tests::load::Load;
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::{choose, limit};

const TIMEOUT: Duration = Duration::from_secs(60);
/// Below this free space a node refuses writes, and below half of it also log entries.
const FREE_MIN: &str = "disk_free_min = \"100MiB\"";
const NO_MOUNT: &str = "a full disk needs permission to mount a tmpfs";

/// Three nodes, each with a small disk of its own.
struct Nodes {
    nodes: Vec<NodeProcess>,
    disks: Vec<SmallDisk>,
}

impl Nodes {
    /// Returns `None` and reports a skip if mounting is not permitted.
    async fn start(below: &Path) -> Result<Option<Self>> {
        let mut nodes = (1..=3).map(|number| NodeProcess::new(number, below, &[])).collect::<Result<Vec<_>>>()?;
        let seeds: Vec<String> = nodes.iter().map(|node| format!("{:?}", node.address())).collect();
        let seeds = format!("join = [{}]", seeds.join(", "));
        let lines = ["bootstrap = true", &seeds, "default_shards = 3", FREE_MIN, "disk_check_interval = \"100ms\""];
        let lines = lines.into_iter().fold(Settings::default(), Settings::line).node_lines();
        let mut disks = Vec::new();
        for node in &mut nodes {
            let Some(disk) = SmallDisk::mount(&node.data_dir(), 200)? else {
                kv_tier::skip(NO_MOUNT)?;
                return Ok(None);
            };
            disks.push(disk);
            node.configure(&lines)?;
            node.start().await?;
        }
        let started = Self { nodes, disks };
        started.put_with_retries("first").await?;
        Ok(Some(started))
    }

    async fn client(&self) -> Result<Client> {
        let client = Client::builder().endpoints(self.nodes.iter().map(NodeProcess::address));
        Ok(client.timeout(limit(Duration::from_secs(10))).connect().await?)
    }

    /// Retries a write until it is acknowledged.
    async fn put_with_retries(&self, key: &str) -> Result<()> {
        wait::until("a write to be acknowledged", TIMEOUT, || async {
            self.client().await?.put(key, "value").await?;
            Ok(())
        })
        .await
    }

    /// Waits until `condition` holds for the replicas of node 1 and the replicas of the other nodes.
    async fn await_node_1(
        &self,
        what: &str,
        condition: impl Fn(&[ReplicaStatus], &[ReplicaStatus]) -> bool,
    ) -> Result<()> {
        wait::until(what, TIMEOUT, || async {
            let first = self.nodes.first().context("three nodes")?;
            let held = Admin::to(&first.address()).await?.node_status().await?.replicas;
            let mut others = Vec::new();
            for node in self.nodes.iter().skip(1) {
                others.extend(Admin::to(&node.address()).await?.node_status().await?.replicas);
            }
            ensure!(condition(&held, &others), "node 1 reports {held:?}");
            Ok(())
        })
        .await
    }

    async fn stop(mut self) -> Result<()> {
        for node in &mut self.nodes {
            ensure!(node.stop().await?.success(), "node {} did not stop cleanly", node.number());
        }
        Ok(())
    }
}

fn leads(replica: &ReplicaStatus) -> bool {
    replica.role == "leader"
}

/// Whether a replica is behind the leader of its shard.
fn lags(replica: &ReplicaStatus, others: &[ReplicaStatus]) -> bool {
    let leader = others.iter().find(|other| other.shard_id == replica.shard_id && leads(other));
    leader.is_some_and(|leader| replica.last_index < leader.committed_index)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_full_disk_gives_up_leadership_and_catches_up_later() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let Some(nodes) = Nodes::start(directory.path()).await? else { return Ok(()) };
    let [disk, ..] = nodes.disks.as_slice() else { anyhow::bail!("three disks") };
    nodes.await_node_1("node 1 to lead", |held, _| held.iter().any(leads)).await?;
    let load = Load { writers: choose(2, 12), ..Load::default() }.start(&nodes.client().await?);
    load.progress(100).await?;

    disk.fill_until_free(75)?;
    nodes
        .await_node_1("node 1 to transfer its leaderships", |held, _| !held.is_empty() && !held.iter().any(leads))
        .await?;
    load.progress(100).await?;
    disk.fill_until_free(40)?;
    nodes
        .await_node_1("node 1 to refuse entries", |held, others| held.iter().any(|replica| lags(replica, others)))
        .await?;
    load.progress(100).await?;
    let (status, body) = http::get(&nodes.nodes[0].http_address(), "/readyz?verbose").await?;
    ensure!(status == 200 && body.contains("[!] disk"), "{status}: {body}");

    disk.empty()?;
    nodes
        .await_node_1("node 1 to catch up and lead again", |held, others| {
            held.iter().any(leads) && !held.iter().any(|replica| lags(replica, others))
        })
        .await?;
    let report = load.verify().await?;
    ensure!(report.not_applied + report.unknown == 0, "requests failed: {report}");
    nodes.stop().await
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_refuse_writes_and_serve_reads_until_space_is_freed() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let Some(nodes) = Nodes::start(directory.path()).await? else { return Ok(()) };
    nodes.disks.iter().try_for_each(|disk| disk.fill_until_free(75))?;
    for node in &nodes.nodes {
        wait::until("writes to be refused and reads served", TIMEOUT, || async {
            let mut kv = raw::kv(&node.address()).await?;
            // Uses a different key, because the node may accept the write before its next disk check.
            let put =
                PutRequest { header: header(), key: "second".into(), value: "other".into(), ..Default::default() };
            let status = kv.put(put).await.err().context("still accepted")?;
            let error = ServiceError::from_status(&status);
            ensure!(error.reason() == "READ_ONLY" && error.retry_after().is_some(), "{error:?}");
            ensure!(status.code() == tonic::Code::ResourceExhausted, "{status:?}");
            let get = GetRequest { header: header(), key: "first".into(), read: None };
            ensure!(
                kv.get(get).await?.into_inner().entry.is_some_and(|entry| entry.value == "value"),
                "the value has changed"
            );
            Ok(())
        })
        .await?;
    }
    nodes.disks.iter().try_for_each(SmallDisk::empty)?;
    nodes.put_with_retries("after").await?;
    nodes.stop().await
}

/// Starts a single node on a small disk. Returns `None` and reports a skip if mounting is not permitted.
async fn single_node(below: &Path, mebibytes: u64, lines: &[&str]) -> Result<Option<(NodeProcess, SmallDisk)>> {
    let mut node = NodeProcess::new(1, below, &[])?;
    let Some(disk) = SmallDisk::mount(&node.data_dir(), mebibytes)? else {
        kv_tier::skip(NO_MOUNT)?;
        return Ok(None);
    };
    let lines: Vec<String> =
        ["bootstrap = true", "default_shards = 1"].iter().chain(lines).map(ToString::to_string).collect();
    node.configure(&lines)?;
    node.start().await?;
    await_write(&node, 0).await?;
    Ok(Some((node, disk)))
}

fn put(number: usize, bytes: usize) -> PutRequest {
    PutRequest {
        header: header(),
        key: format!("key-{number}").into(),
        value: vec![b'v'; bytes].into(),
        ..Default::default()
    }
}

async fn await_write(node: &NodeProcess, number: usize) -> Result<()> {
    wait::until("a write to be acknowledged", TIMEOUT, || async {
        raw::kv(&node.address()).await?.put(put(number, 100)).await?;
        Ok(())
    })
    .await
    .with_context(|| {
        format!("write {number}, with this log:\n{}", std::fs::read_to_string(node.log()).unwrap_or_default())
    })
}

/// Writes until the node reports that it waits for space. Preallocated and deletable files let it continue for a while.
async fn fill_until_unready(node: &NodeProcess) -> Result<()> {
    wait::until("the node to report that it waits for space", TIMEOUT, || async {
        if let Ok(mut kv) = raw::kv(&node.address()).await {
            while kv.put(put(0, 10_000)).await.is_ok() {}
        }
        let (status, body) = http::get(&node.http_address(), "/readyz").await?;
        ensure!(status == 503 && body.contains("the disk is full: free space"), "{status}: {body}");
        Ok(())
    })
    .await
}

/// The next periodic disk check would come after the test has ended.
#[ignore = "long tier: writes hundreds of megabytes, and the node must notice in time"]
#[tokio::test(flavor = "multi_thread")]
async fn a_disk_that_fills_within_a_second_is_detected_before_it_is_full() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let lines = ["disk_check_interval = \"5m\"", "request_bytes_max = \"64MiB\""];
    let Some((mut node, _disk)) = single_node(directory.path(), 700, &lines).await? else { return Ok(()) };
    let writers = (0..8).map(|writer| {
        let address = node.address();
        async move {
            let mut kv = raw::kv(&address).await?;
            for number in 0..1000 {
                if let Err(status) = kv.put(put(writer * 1000 + number, 1 << 20)).await {
                    let error = ServiceError::from_status(&status);
                    ensure!(error.reason() == "READ_ONLY", "{error:?}");
                    return Ok(());
                }
            }
            anyhow::bail!("the node accepted 8 GB")
        }
    });
    futures::future::try_join_all(writers).await?;
    ensure!(
        !node.has_ended()? && !logs::contains(&node.log(), "restarts once space is available")?,
        "the node ran out of disk space"
    );
    ensure!(node.stop().await?.success(), "the node did not stop cleanly");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_runs_out_of_space_recovers_when_space_is_freed() -> Result<()> {
    let directory = tempfile::tempdir()?;
    // With no reserve, the disk check never refuses a write before ENOSPC.
    let lines = ["disk_free_min = \"0B\"", "flush_interval = \"200ms\""];
    let Some((mut node, disk)) = single_node(directory.path(), 300, &lines).await? else { return Ok(()) };
    let pid = node.pid();
    let mut kv = raw::kv(&node.address()).await?;
    disk.fill_until_free(0)?;
    let mut acknowledged = 0;
    while kv.put(put(acknowledged + 1, 10_000)).await.is_ok() {
        acknowledged += 1;
    }
    fill_until_unready(&node).await?;
    let errors = logs::unexpected(&node.log(), &[])?;
    ensure!(
        errors.len() == 1 && errors[0].contains("No space left on device"),
        "expected one error for the fault, but the log has:\n{}",
        errors.join("\n")
    );

    disk.empty()?;
    await_write(&node, acknowledged + 2).await?;
    ensure!(node.pid() == pid && !node.has_ended()?, "the process has exited or was replaced");
    let mut kv = raw::kv(&node.address()).await?;
    for number in 0..=acknowledged {
        let get = GetRequest { header: header(), key: format!("key-{number}").into(), read: None };
        ensure!(kv.get(get).await?.into_inner().entry.is_some(), "key-{number} is lost");
    }

    // The node starts on a full disk.
    node.stop().await?;
    disk.fill_until_free(0)?;
    node.start_to_crash()?;
    fill_until_unready(&node).await?;
    disk.empty()?;
    await_write(&node, 0).await?;
    // A node that waits for space can be stopped.
    disk.fill_until_free(0)?;
    node.kill().await?;
    node.start_to_crash()?;
    fill_until_unready(&node).await?;
    ensure!(node.stop().await?.success(), "the node did not stop cleanly");
    Ok(())
}
