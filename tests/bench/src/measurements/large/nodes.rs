//! The three nodes of the benchmark `large`, and the work of each phase on them.
//!
//! Not here: the order of the phases and their measurement (large), the mixed load (mixed).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::{Client, Consistency};
use kv_load::{ClusterTarget, Operation, Target as _};
use kv_proto::limits::PAGE_ENTRIES_MAX;
use kv_proto::pb::admin::v1::{CheckShardRequest, CreateKeyspaceRequest, KeyspaceKind, ReplicaStatus};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::sleep;

use super::memory::Memory;
use super::model::{Model, Space};
use crate::measurements::footprint::{cpu_seconds, pids};
use crate::measurements::on_disk::{LOST_NODE, replace_node};
use crate::record::large::{Phase, Restart};
use crate::record::rounded;
use crate::smoke::Size;
use crate::storage::{QUIET_INTERVAL, compactions_finished, remove_cluster};

const NODES: usize = 3;
/// The batches in flight to each keyspace.
const BATCHES_IN_FLIGHT: usize = 8;
/// The longest that kvctl accepts. Flow control may hold a batch back for a long time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Long, because the retry of a slow batch only adds to the load.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Bounds the waits for a split, for a restarted node, and for a shard to accept a consistency check.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const BASELINE_DURATION: Size<Duration> = Size { full: Duration::from_secs(40), smoke: Duration::from_secs(1) };
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two nodes of the rolling restart, in which clients reconnect.
const RESTART_PAUSE: Duration = Duration::from_secs(2);
/// Longer than a replica tries to send its checksum to the leader.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);
const CHECKSUMS_COMPUTED: &str = "kv_replica_checks_total";
const CHECKS_EQUAL: &str = "kv_replica_checks_equal_total";
const CHECKS_DIFFERING: &str = "kv_replica_checks_differing_total";
/// Above any disk's speed. Without a rate, a backup pauses between its pages.
const BACKUP_RATE: &str = "10GiB";

/// A running cluster with the benchmark's keyspaces.
pub(super) struct Nodes {
    cluster: Cluster,
    client: Client,
    memory: Rc<Memory>,
    /// The directory of the backup, until it is verified.
    backup: Option<TempDir>,
    restarts: Vec<Restart>,
}

impl Nodes {
    /// Starts a cluster with two empty keyspaces of one shard each. `None` keeps the default split size.
    pub(super) async fn start(settings: Settings, split_bytes: Option<u64>) -> Result<Self> {
        let cluster = Cluster::start(settings.nodes(NODES)).await?;
        let client = Client::builder().endpoints(cluster.endpoints());
        let client = client.timeout(REQUEST_TIMEOUT).attempt_timeout(ATTEMPT_TIMEOUT).connect().await?;
        let nodes = Self { cluster, client, memory: Rc::default(), backup: None, restarts: Vec::new() };
        for (space, kind) in [(Space::Range, KeyspaceKind::Range), (Space::Hash, KeyspaceKind::Hash)] {
            let name = space.name().to_owned();
            let request = CreateKeyspaceRequest { name, kind: kind.into(), shards: 1, ..Default::default() };
            nodes.cluster.admin().await?.create_keyspace(request).await?;
            if let Some(bytes) = split_bytes {
                let size = format!("{}KiB", bytes >> 10);
                nodes.kvctl(&["keyspace", "update", space.name(), "--split-size", &size]).await?;
            }
        }
        nodes.cluster.voters(NODES).await?;
        nodes.cluster.nodes().for_each(|node| nodes.memory.track(node));
        Ok(nodes)
    }

    /// Kills the nodes and removes their data.
    pub(super) async fn stop(self, keep_logs: bool) -> Result<()> {
        remove_cluster(self.cluster, keep_logs).await
    }

    pub(super) async fn run(&mut self, phase: Phase, model: &Model) -> Result<()> {
        match phase {
            Phase::Load => self.load(model).await,
            Phase::Settle => self.settle().await,
            Phase::Baseline => {
                sleep(BASELINE_DURATION.get()).await;
                Ok(())
            }
            Phase::Backup => self.back_up(model).await,
            Phase::VerifyBackup => self.verify_backup().await,
            Phase::Replace => self.replace().await,
            Phase::Restart => self.restart_all().await,
            Phase::VerifyKeys => self.verify_keys(model).await,
            Phase::CompareReplicas => self.compare_replicas().await,
        }
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.cluster.endpoints()
    }

    pub(super) fn directories(&self) -> Vec<PathBuf> {
        self.cluster.nodes().map(NodeProcess::data_dir).collect()
    }

    pub(super) fn memory(&self) -> Rc<Memory> {
        Rc::clone(&self.memory)
    }

    pub(super) fn restarts(&self) -> &[Restart] {
        &self.restarts
    }

    /// Returns the CPU time of the current processes, or `None` if one has exited.
    pub(super) fn cpu_seconds(&self) -> Option<f64> {
        cpu_seconds(&self.cluster).ok()
    }

    pub(super) async fn feature_level(&self) -> Result<u32> {
        Ok(self.cluster.admin().await?.catalog().await?.feature_level)
    }

    /// Returns the number of shards of each keyspace.
    pub(super) async fn shard_counts(&self) -> Result<Vec<usize>> {
        let counts = Space::ALL
            .map(|space| async move { anyhow::Ok(self.cluster.admin().await?.shard_ids(space.name()).await?.len()) });
        try_join_all(counts).await
    }

    async fn load(&self, model: &Model) -> Result<()> {
        let target = |space: Space| ClusterTarget::new(self.client.keyspace(space.name()), Consistency::Linearizable);
        let targets = &Space::ALL.map(|space| (space, target(space)));
        let writes = stream::iter(model.batches()).map(|positions| async move {
            let batch = |space| Operation::Batch(model.entries(space, positions.clone()));
            try_join_all(targets.iter().map(|(space, target)| target.operate(batch(*space)))).await?;
            anyhow::Ok(positions.end)
        });
        // In order, so that the model knows which keys the mixed load may use.
        let mut writes = writes.buffered(BATCHES_IN_FLIGHT);
        while let Some(end) = writes.try_next().await.context("writing a batch")? {
            model.set_loaded(end);
        }
        Ok(())
    }

    /// Fails unless both keyspaces have been split, and waits for the nodes to go idle.
    async fn settle(&self) -> Result<()> {
        wait::until("both keyspaces to be split", WAIT_TIMEOUT, || async {
            sleep(POLL_INTERVAL).await;
            let counts = self.shard_counts().await?;
            ensure!(counts.iter().all(|shards| *shards > 1), "they have {counts:?} shards");
            Ok(())
        })
        .await?;
        compactions_finished(&pids(&self.cluster), QUIET_INTERVAL).await
    }

    async fn back_up(&mut self, model: &Model) -> Result<()> {
        let directory = tempfile::Builder::new().prefix("kv-bench-backup-").tempdir()?;
        let created =
            self.kvctl(&["backup", "create", &directory.path().to_string_lossy(), "--rate", BACKUP_RATE]).await?;
        let keys = created.pointer("/backup/keys").and_then(Value::as_u64);
        ensure!(keys == Some(model.total_keys()), "the backup has {keys:?} keys instead of {}", model.total_keys());
        self.backup = Some(directory);
        Ok(())
    }

    /// Also removes the backup, because the replacement needs its disk space.
    async fn verify_backup(&mut self) -> Result<()> {
        let directory = self.backup.take().context("there is no backup")?;
        let verified = self.kvctl(&["backup", "verify", &directory.path().to_string_lossy()]).await?;
        ensure!(verified.get("is_whole") == Some(&Value::Bool(true)), "kvctl reported {verified}");
        Ok(directory.close()?)
    }

    /// Kills and wipes a node, and waits until every shard has exchanged its replica for one on the new node.
    async fn replace(&mut self) -> Result<()> {
        self.memory.expect_exit(LOST_NODE);
        replace_node(&mut self.cluster).await?;
        self.memory.track(self.cluster.node(LOST_NODE));
        self.memory.sample()?;
        self.cluster.voters(NODES).await
    }

    async fn restart_all(&mut self) -> Result<()> {
        for number in 1..=NODES {
            let began = Instant::now();
            self.memory.expect_exit(number);
            let status = self.cluster.node_mut(number).stop().await?;
            ensure!(status.success(), "node {number} stopped with {status}");
            let stopped = Instant::now();
            self.cluster.node_mut(number).start().await?;
            self.memory.track(self.cluster.node(number));
            self.cluster.ready().await?;
            self.caught_up().await?;
            let [stop_seconds, start_seconds] =
                [stopped - began, stopped.elapsed()].map(|duration| rounded(duration.as_secs_f64()));
            eprintln!("    node {number} stopped in {stop_seconds} s, and caught up {start_seconds} s after its start");
            self.restarts.push(Restart { stop_seconds, start_seconds });
            sleep(RESTART_PAUSE).await;
        }
        Ok(())
    }

    /// Waits until every replica has applied the entries that are committed now.
    async fn caught_up(&self) -> Result<()> {
        let mut committed = BTreeMap::<u64, u64>::new();
        for replica in self.replicas().await? {
            let index = committed.entry(replica.shard_id).or_default();
            *index = replica.committed_index.max(*index);
        }
        wait::until("all replicas to catch up", WAIT_TIMEOUT, || async {
            for ReplicaStatus { shard_id, node_id, applied_index, .. } in self.replicas().await? {
                let wanted = committed.get(&shard_id).copied().unwrap_or_default();
                ensure!(
                    applied_index >= wanted,
                    "node {node_id} is at {applied_index} of {wanted} in shard {shard_id}"
                );
            }
            Ok(())
        })
        .await
    }

    /// Scans all shards at the same time.
    async fn verify_keys(&self, model: &Model) -> Result<()> {
        let mut scans = Vec::new();
        for space in Space::ALL {
            let keyspace = self.client.keyspace(space.name());
            for shard in keyspace.routes().await?.shards() {
                let scan = keyspace.scan().within(shard.range().clone()).page_size(PAGE_ENTRIES_MAX);
                scans.push(async move {
                    let mut entries = scan.stream();
                    while let Some(entry) = entries.try_next().await? {
                        model.verify(space, &entry.key, &entry.value)?;
                    }
                    anyhow::Ok(())
                });
            }
        }
        try_join_all(scans).await?;
        model.check_all_verified()
    }

    /// Runs a consistency check on one shard after the other, including those that a split creates meanwhile.
    async fn compare_replicas(&self) -> Result<()> {
        let mut equal = BTreeSet::new();
        loop {
            let shards = self.replicas().await?.into_iter().map(|replica| replica.shard_id);
            let Some(shard) = shards.filter(|shard| !equal.contains(shard)).max() else { return Ok(()) };
            if self.check_shard(shard).await.with_context(|| format!("checking shard {shard}"))? {
                equal.insert(shard);
            }
        }
    }

    /// Fails if the shard's replicas differ. Returns false if their checksums did not reach the same leader.
    ///
    /// The request waits only seconds for the checksums, so the result is read from the nodes' counters.
    async fn check_shard(&self, shard_id: u64) -> Result<bool> {
        let count = |name| self.cluster.counter_total(name);
        let (computed_before, equal_before) = (count(CHECKSUMS_COMPUTED).await?, count(CHECKS_EQUAL).await?);
        wait::until("the check to start", WAIT_TIMEOUT, || async {
            Ok(self.cluster.admin().await?.service().check_shard(CheckShardRequest { shard_id, index: 0 }).await?)
        })
        .await?;
        let mut last_computing = Instant::now();
        while last_computing.elapsed() < REPORT_TIMEOUT {
            ensure!(count(CHECKS_DIFFERING).await? == 0, "the checksums of its replicas differ");
            if count(CHECKS_EQUAL).await? > equal_before {
                return Ok(true);
            }
            if count(CHECKSUMS_COMPUTED).await? < computed_before + NODES as u64 {
                last_computing = Instant::now();
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(false)
    }

    /// Returns the status of every replica of every shard.
    async fn replicas(&self) -> Result<Vec<ReplicaStatus>> {
        let shards = self.cluster.admin().await?.shards("").await?;
        Ok(shards.into_iter().flat_map(|listing| listing.replicas).collect())
    }

    /// Runs kvctl, which must succeed, and returns its JSON output.
    async fn kvctl(&self, arguments: &[&str]) -> Result<Value> {
        let timeout = format!("--timeout={}s", REQUEST_TIMEOUT.as_secs());
        let all = [&["-o", "json", timeout.as_str()], arguments].concat();
        let output = kvctl::expect(&self.endpoints(), &all, 0).await?.stdout;
        serde_json::from_str(&output).with_context(|| format!("kvctl printed {output:?}"))
    }
}
