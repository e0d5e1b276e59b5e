//! The fixture of the tests under pressure: three nodes, and the actions and measurements that all of the tests need.
//!
//! The limits for those measurements are in `scenario` and `bulk_load`.

use std::collections::BTreeMap;
use std::fs;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind, ReplicaRole, SetBalanceRequest};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::cpu_limit::CpuLimit;
use kv_tests::faults::disk::SmallDisk;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use tokio::io::AsyncWriteExt as _;

use super::data_set::{self, DataSet};

pub(crate) const NODES: [usize; 3] = [1, 2, 3];
/// The node that loses its data, and the id under which it joins again.
pub(crate) const LOST_NODE: usize = 3;
const NEW_NODE_ID: u64 = 4;
/// The bytes that a node has written to its Raft log.
pub(crate) const LOG_BYTES: &str = "kv_log_batch_bytes_sum";
/// Long, so that polling takes little of a starved node's CPU time.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The time after which an operation counts as hanging.
pub(crate) fn operation_timeout() -> Duration {
    Duration::from_secs(6 * data_set::percent().max(100))
}

/// Like [`wait::until`], but checks the condition less often.
pub(crate) async fn poll<T, F>(description: &str, timeout: Duration, check: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = Result<T>>,
{
    let paced = || async {
        let outcome = check().await;
        if outcome.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        outcome
    };
    wait::until(description, timeout, paced).await
}

/// A node's metrics page.
pub(crate) struct Metrics(String);

impl Metrics {
    /// Returns a sample without labels.
    pub(crate) fn get(&self, name: &str) -> Result<u64> {
        let sample = self.0.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(sample.with_context(|| format!("the node has no metric {name}"))?.parse::<f64>()? as u64)
    }
}

pub(crate) struct Site {
    /// By node. Declared first, so that the limits end before their processes.
    cpu_limits: BTreeMap<usize, CpuLimit>,
    cores: Option<f64>,
    pub(crate) cluster: Cluster,
}

impl Site {
    /// Starts the nodes, and creates range keyspaces of one shard each.
    pub(crate) async fn start(settings: Settings, budget_mib: u64, keyspaces: &[&str]) -> Result<Self> {
        let cluster = Cluster::start(settings.shards(1).line(format!("memory_budget = \"{budget_mib}MiB\""))).await?;
        for name in keyspaces {
            let request = CreateKeyspaceRequest {
                name: (*name).to_owned(),
                kind: KeyspaceKind::Range.into(),
                ..CreateKeyspaceRequest::default()
            };
            cluster.admin().await?.create_keyspace(request).await?;
        }
        cluster.voters(NODES.len()).await?;
        Ok(Self { cpu_limits: BTreeMap::new(), cores: None, cluster })
    }

    /// Whether nodes can get small disks of their own.
    pub(crate) fn can_mount() -> Result<bool> {
        let directory = tempfile::tempdir()?;
        Ok(SmallDisk::mount(directory.path(), 1)?.is_some())
    }

    /// Limits each node to `cores`, also after it is replaced.
    pub(crate) fn limit_cpus(&mut self, cores: f64) -> Result<()> {
        self.cores = Some(cores);
        NODES.into_iter().try_for_each(|number| self.limit_cpu(number))
    }

    pub(crate) fn lift_cpu_limits(&mut self) {
        self.cores = None;
        self.cpu_limits.clear();
    }

    fn limit_cpu(&mut self, number: usize) -> Result<()> {
        if let Some(cores) = self.cores {
            self.cpu_limits.insert(number, CpuLimit::start(self.pid(number)?, cores)?);
        }
        Ok(())
    }

    pub(crate) fn pid(&self, number: usize) -> Result<u32> {
        self.cluster.node(number).pid().with_context(|| format!("node {number} is not running"))
    }

    pub(crate) async fn metrics(&self, number: usize) -> Result<Metrics> {
        metrics_at(&self.cluster.node(number).http_address()).await
    }

    /// Returns the highest resident memory of any node since the last call, in bytes.
    pub(crate) fn take_peak_memory(&self) -> Result<u64> {
        self.cluster.nodes().try_fold(0, |peak, node| Ok(node.take_peak_bytes()?.max(peak)))
    }

    /// Kills [`LOST_NODE`], empties its data directory, and starts it again without waiting for it.
    pub(crate) async fn wipe_node(&mut self) -> Result<()> {
        self.cpu_limits.remove(&LOST_NODE);
        let node = self.cluster.node_mut(LOST_NODE);
        node.kill().await?;
        // The directory itself may be a mount point.
        let directory = node.data_dir();
        tokio::task::spawn_blocking(move || {
            fs::read_dir(directory)?.try_for_each(|entry| {
                let path = entry?.path();
                if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
            })
        })
        .await??;
        node.start_to_crash()?;
        self.limit_cpu(LOST_NODE)
    }

    /// Waits until the wiped node has replaced its old node ID as a voter of every shard.
    pub(crate) async fn wait_for_repair(&self) -> Result<()> {
        poll("the new node to be a voter of every shard", operation_timeout(), || async {
            for shard in self.cluster.admin().await?.catalog().await?.shards {
                let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
                let mut voters: Vec<u64> = voters.map(|replica| replica.node_id).collect();
                voters.sort_unstable();
                ensure!(voters == [1, 2, NEW_NODE_ID], "shard {} has voters on the nodes {voters:?}", shard.shard_id);
            }
            Ok(())
        })
        .await
    }
}

/// Makes node 1 lead all shards, and pauses the balancer.
pub(crate) async fn move_leaders_to_first_node(cluster: &Cluster) -> Result<()> {
    cluster.admin().await?.service().set_balance(with_change_timeout(SetBalanceRequest { paused: true })).await?;
    poll("node 1 to lead all shards", HANG_TIMEOUT, || async {
        let mut admin = cluster.admin().await?;
        admin.lead_all(1).await;
        let replicas = admin.node_status().await?.replicas;
        ensure!(replicas.iter().all(|replica| replica.role == "leader"), "the replicas of node 1 are {replicas:?}");
        Ok(())
    })
    .await
}

pub(crate) async fn metrics_at(http_address: &str) -> Result<Metrics> {
    let (status, page) = http::get(http_address, "/metrics").await?;
    ensure!(status == 200, "/metrics returns {status}");
    Ok(Metrics(page))
}

/// Pipes the data into `kvctl import`. Calls `progress` with the number of keys that kvctl has been given.
pub(crate) async fn import(endpoints: &[String], keyspace: &str, data: &DataSet, progress: impl Fn(u64)) -> Result<()> {
    let arguments = ["-k", keyspace, "import", "--format", "jsonl", "-"];
    let mut command = kvctl::command(endpoints, &arguments)?;
    let mut child =
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut input = child.stdin.take().context("kvctl has no standard input")?;
    let feed = async move {
        for chunk in data.chunks() {
            let (lines, keys) = chunk?;
            input.write_all(&lines).await?;
            progress(keys);
        }
        anyhow::Ok(())
    };
    let (fed, output) = tokio::join!(feed, child.wait_with_output());
    let output = output?;
    ensure!(output.status.success(), "kvctl import failed: {}", String::from_utf8_lossy(&output.stderr));
    fed
}
