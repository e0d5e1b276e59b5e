//! Three nodes of one build, and the phases of the large-data benchmark on them.
//!
//! Invariants:
//! - the phases use only the requests, settings and kvctl options that release 07e7b54f has;
//! - backup, restore and range deletion run in the build's own kvctl, because the client does much of their work.
//!
//! Not here: the order of the phases (`large_data`).

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::{Client, Consistency};
use kv_load::{Chooser, ClusterTarget, Distribution, Mix, Operation, Plan, Target as _, Workload};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::load::data_set::DataSet;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;

use super::content::Content;
use super::cost::{Timing, write_cost};
use crate::measurements::footprint::{leaders, pids};
use crate::measurements::on_disk::{self, LOST_NODE, NEW_NODE_ID, replace_node};
use crate::record::Sample;
use crate::record::large_data::{Figure, Figures};
use crate::storage::{evict, remove_cluster, stored_mib, uncached};

/// A range keyspace of one shard.
const KEYSPACE: &str = "data";
const REQUESTS_IN_FLIGHT: usize = 8;
/// The longest that kvctl accepts: writes may stall, and a scan may step over every deleted key.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Long, because the retry of a slow batch would count as write amplification.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(60);
/// Leads after the replacement, so that later phases do not read the files that the replacement made.
const SURVIVING_NODE_ID: u64 = 1;
/// The values that the cached gets read.
const CACHED_BYTES: u64 = 4 << 20;
/// Above any disk's speed. Without a rate, a backup pauses between its pages.
const BACKUP_RATE: &str = "10GiB";

/// The programs under test and their configuration.
pub(super) struct Build {
    pub(super) settings: Settings,
    pub(super) kvctl: PathBuf,
    pub(super) timing: Timing,
}

/// A running cluster. Each phase that changes its data or its replicas verifies samples, except [`Nodes::delete`].
pub(super) struct Nodes {
    cluster: Cluster,
    client: Client,
    kvctl: PathBuf,
    timing: Timing,
    content: Content,
}

impl Nodes {
    /// Starts an empty cluster, into which `content` is to be loaded or restored.
    pub(super) async fn start(build: &Build, content: Content) -> Result<Self> {
        let cluster = Cluster::start(build.settings.clone()).await?;
        let client = Client::builder().endpoints(cluster.endpoints());
        let client = client.timeout(REQUEST_TIMEOUT).attempt_timeout(ATTEMPT_TIMEOUT).connect().await?;
        Ok(Self { cluster, client, kvctl: build.kvctl.clone(), timing: build.timing, content })
    }

    /// Kills the nodes and removes their data.
    pub(super) async fn stop(self, keep_logs: bool) -> Result<()> {
        if !keep_logs {
            self.client.close().await;
        }
        remove_cluster(self.cluster, keep_logs).await
    }

    /// Returns the expected contents of the keyspace after the phases so far.
    pub(super) fn content(&self) -> &Content {
        &self.content
    }

    pub(super) async fn load(&self) -> Result<Figures> {
        let kind = KeyspaceKind::Range.into();
        let request = CreateKeyspaceRequest { name: KEYSPACE.to_owned(), kind, ..CreateKeyspaceRequest::default() };
        self.cluster.admin().await?.create_keyspace(request).await?;
        self.kvctl(&["keyspace", "update", KEYSPACE, "--split", "off"]).await?;
        self.cluster.voters(self.cluster.nodes().count()).await?;
        self.measure_write(self.content.mib(), self.write_batches()).await
    }

    pub(super) async fn overwrite(&mut self) -> Result<Figures> {
        self.content.overwrite_half();
        self.measure_write(self.content.mib() / 2.0, self.write_batches()).await
    }

    /// Restores the backup in `directory`.
    pub(super) async fn restore(&self, directory: &str) -> Result<Figures> {
        let restore = async { self.kvctl(&["backup", "restore", directory, "--only", KEYSPACE]).await.map(drop) };
        self.measure_write(self.content.mib(), restore).await
    }

    /// Measures gets of a few keys, and then of all keys without the page cache.
    pub(super) async fn get(&self) -> Result<Figures> {
        let keys = self.content.keys();
        let cached_us = self.get_cpu_us(keys.min(CACHED_BYTES / self.content.value_bytes() as u64)).await?;
        let disk_us = uncached(&self.directories(), self.get_cpu_us(keys)).await?;
        Ok(Figures::from([(Figure::CachedCpuUs, cached_us), (Figure::DiskCpuUs, disk_us)]))
    }

    pub(super) async fn back_up(&self, directory: &str) -> Result<Figures> {
        evict(self.directories()).await?;
        let began = Instant::now();
        self.kvctl(&["backup", "create", directory, "--only", KEYSPACE, "--rate", BACKUP_RATE]).await?;
        Ok(Figures::from([(Figure::MibPerSecond, self.content.mib() / began.elapsed().as_secs_f64())]))
    }

    /// Wipes a node, and waits until it has all replicas again.
    pub(super) async fn replace(&mut self) -> Result<Figures> {
        evict(self.directories()).await?;
        let duration = replace_node(&mut self.cluster).await?;
        self.timing.settle(&pids(&self.cluster)).await?;
        let new_directory = self.cluster.node(LOST_NODE).data_dir();
        let (new, peers): (Vec<_>, Vec<_>) = self.directories().into_iter().partition(|path| *path == new_directory);
        let (new_mib, peers_mib) = (stored_mib(&new), stored_mib(&peers));
        ensure!(peers_mib > 0.0, "the peers have no data files");
        // The leader serves the samples.
        self.transfer_leader(NEW_NODE_ID).await?;
        self.verify().await?;
        self.transfer_leader(SURVIVING_NODE_ID).await?;
        let rate = self.content.mib() / duration.as_secs_f64();
        Ok(Figures::from([(Figure::MibPerSecond, rate), (Figure::PeerRatio, new_mib / peers_mib)]))
    }

    /// Deletes nine tenths of the keys as one range. The caller verifies the result.
    pub(super) async fn delete(&mut self) -> Result<Figures> {
        let start = self.content.first_key();
        self.content.delete_most();
        let began = Instant::now();
        self.kvctl(&["-k", KEYSPACE, "del", "--start", &start, "--end", &self.content.first_key(), "--yes"]).await?;
        Ok(milliseconds_since(began))
    }

    pub(super) async fn first_key(&self) -> Result<Figures> {
        let began = Instant::now();
        let listed = self.kvctl(&["-k", KEYSPACE, "scan", "--limit", "1", "--keys-only"]).await?;
        let figures = milliseconds_since(began);
        let expected = self.content.first_key();
        ensure!(listed.split_whitespace().any(|word| word == expected), "the scan listed {listed:?}, not {expected}");
        Ok(figures)
    }

    /// Reads samples of the keys, and fails unless they have the expected values.
    pub(super) async fn verify(&self) -> Result<()> {
        let keyspace = &self.client.keyspace(KEYSPACE);
        let checks = stream::iter(self.content.samples()).map(|number| async move {
            let entry = keyspace.get(DataSet::key(number)).await?;
            self.content.check(number, entry.as_ref().map(|entry| &*entry.value))
        });
        checks.buffer_unordered(REQUESTS_IN_FLIGHT).try_collect::<()>().await.context("verifying samples")
    }

    async fn transfer_leader(&self, node_id: u64) -> Result<()> {
        wait::until(&format!("node {node_id} to lead the shard"), LEADER_TRANSFER_TIMEOUT, || async {
            self.cluster.admin().await?.lead_all(node_id).await;
            let leaders = leaders(&self.cluster, KEYSPACE).await?;
            ensure!(leaders == [node_id], "the leader is on {leaders:?}");
            Ok(())
        })
        .await
    }

    async fn measure_write(&self, mib: f64, write: impl Future<Output = Result<()>>) -> Result<Figures> {
        let mut figures = write_cost(&pids(&self.cluster), mib, self.timing, write).await?;
        figures.insert(Figure::StoredRatio, stored_mib(&self.directories()) / self.content.mib());
        self.verify().await?;
        Ok(figures)
    }

    async fn write_batches(&self) -> Result<()> {
        let target = self.target();
        let writes = stream::iter(self.content.batches()).map(|batch| target.operate(Operation::Batch(batch)));
        let mut writes = writes.buffer_unordered(REQUESTS_IN_FLIGHT);
        while writes.try_next().await.context("writing a batch")?.is_some() {}
        Ok(())
    }

    /// Reads the first `keys` keys at random. Returns the CPU time of all nodes per get.
    async fn get_cpu_us(&self, keys: u64) -> Result<f64> {
        let plan = Plan {
            mix: Mix::of(Workload::Get, 0),
            chooser: Chooser::new(Distribution::Uniform, keys),
            keys,
            warm_up: self.timing.get_duration / 2,
            duration: self.timing.get_duration,
            ..on_disk::plan(CACHED_BYTES)
        };
        let report = kv_load::run(plan, &[self.target()], &pids(&self.cluster), |_, _| ()).await?;
        let gets = report.all();
        if let Some(failure) = &gets.failure {
            bail!("{} gets failed, the first with: {failure}", gets.failed);
        }
        ensure!(!gets.latency.is_empty(), "no get began within {:?}", self.timing.get_duration);
        ensure!(gets.keys == gets.done, "only {} of {} gets found their key", gets.keys, gets.done);
        Ok(Sample::from(&report).nodes_us)
    }

    /// Runs the build's kvctl, and returns its output.
    async fn kvctl(&self, arguments: &[&str]) -> Result<String> {
        let timeout = format!("--timeout={}s", REQUEST_TIMEOUT.as_secs());
        let all = [&[timeout.as_str()], arguments].concat();
        let ran = CommandOutput::of(kvctl::command_of(&self.kvctl, &self.cluster.endpoints(), &all).args(&all)).await?;
        ensure!(ran.code == Some(0), "kvctl failed: {}", ran.stderr.trim());
        Ok(ran.stdout)
    }

    fn target(&self) -> ClusterTarget {
        ClusterTarget::new(self.client.keyspace(KEYSPACE), Consistency::Linearizable)
    }

    fn directories(&self) -> Vec<PathBuf> {
        self.cluster.nodes().map(NodeProcess::data_dir).collect()
    }
}

fn milliseconds_since(began: Instant) -> Figures {
    Figures::from([(Figure::Milliseconds, began.elapsed().as_secs_f64() * 1e3)])
}
