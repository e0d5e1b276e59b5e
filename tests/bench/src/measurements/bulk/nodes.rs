//! Three nodes of one build, and the work of each phase on them.
//!
//! Invariants:
//! - the phases of `large-data` use only the requests, settings and kvctl options that release 07e7b54f has;
//! - backup, restore and range deletion run in the build's own kvctl, because the client does much of their work.
//!
//! Not here: measuring a phase (runner), loads of single requests (mixed, requests).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::{Client, Consistency};
use kv_load::{ClusterTarget, Operation, Target as _};
use kv_proto::limits::PAGE_ENTRIES_MAX;
use kv_proto::pb::admin::v1::{CheckShardRequest, CreateKeyspaceRequest, KeyspaceKind, ReplicaRole, ReplicaStatus};
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::load::data_set::DataSet;
use kv_tests::servers::node::{NodeProcess, binary};
use kv_tests::wait;
use serde_json::Value;
use tempfile::TempDir;
use tokio::time::sleep;

use super::memory::Memory;
use super::meter::StoredData;
use super::model::{Model, Space};
use crate::measurements::footprint::{leaders, pids};
use crate::ours::with_own_lines;
use crate::results::Recorder;
use crate::storage::{BACKGROUND_TIMEOUT, QUIET_INTERVAL, compactions_finished, remove_cluster, stored_mib};

const NODES: usize = 3;
/// The node that loses its data, and the id under which it joins again.
const LOST_NODE: usize = 3;
const NEW_NODE_ID: u64 = 4;
/// Leads after the replacement, so that later phases do not read the files that the replacement made.
const SURVIVING_NODE_ID: u64 = 1;
/// The node that is killed, and returns with its data.
const CRASHING_NODE: usize = 2;
const SAMPLES_IN_FLIGHT: usize = 8;
/// The batches in flight to each keyspace.
const BATCHES_IN_FLIGHT: usize = 8;
/// The longest that kvctl accepts. Flow control may hold a batch back for a long time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Long, because the retry of a slow batch only adds to the load.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(30);
/// Bounds the waits for a split, a leader transfer, a restarted node, and for a shard to accept a consistency check.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time between two nodes of the rolling restart, in which clients reconnect.
const RESTART_PAUSE: Duration = Duration::from_secs(2);
/// Longer than a replica tries to send its checksum to the leader.
const REPORT_TIMEOUT: Duration = Duration::from_secs(20);
const KEYS_EXPIRED: &str = "kv_keys_expired_total";
const CHECKSUMS_COMPUTED: &str = "kv_replica_checks_total";
const CHECKS_EQUAL: &str = "kv_replica_checks_equal_total";
const CHECKS_DIFFERING: &str = "kv_replica_checks_differing_total";
/// Above any disk's speed. Without a rate, a backup pauses between its pages.
const BACKUP_RATE: &str = "10GiB";

/// The programs under test and their configuration.
pub(super) struct Build {
    settings: Settings,
    kvctl: PathBuf,
}

/// How a keyspace is divided into shards.
#[derive(Clone, Copy, Debug)]
pub(super) enum Sharding {
    /// One shard that never splits.
    Single,
    /// This many equal ranges from the start.
    Even(u64),
    /// One shard that splits automatically at this size, or at the default size.
    Growing { split_bytes: Option<u64> },
}

/// A completed backup, which is removed on drop.
pub(super) struct Backup {
    directory: TempDir,
    /// The number of keys that kvctl reported.
    keys: Option<u64>,
}

/// A running cluster.
pub(super) struct Nodes {
    cluster: Cluster,
    client: Client,
    kvctl: PathBuf,
    memory: Rc<Memory>,
}

impl Build {
    /// Describes the build in `directory`, or this build. The user's `lines` must not repeat the benchmark's `own`.
    pub(super) fn new(directory: Option<&Path>, lines: &[String], own: &[String]) -> Result<Self> {
        let kvctl = directory.map_or_else(|| binary("kvctl"), |directory| Ok(directory.join("kvctl")))?;
        for program in [kvctl.with_file_name("kv-node"), kvctl.clone()] {
            ensure!(program.is_file(), "{} is missing: this benchmark needs kv-node and kvctl", program.display());
        }
        let lines = with_own_lines(lines, own)?;
        let settings = Settings { lines, binaries: directory.map(PathBuf::from), ..Settings::default() };
        Ok(Self { settings: settings.nodes(NODES).shards(1), kvctl })
    }
}

impl Nodes {
    /// Starts an empty cluster.
    pub(super) async fn start(build: &Build) -> Result<Self> {
        let cluster = Cluster::start(build.settings.clone()).await?;
        let client = Client::builder().endpoints(cluster.endpoints());
        let client = client.timeout(REQUEST_TIMEOUT).attempt_timeout(ATTEMPT_TIMEOUT).connect().await?;
        let memory = Rc::new(Memory::default());
        cluster.nodes().for_each(|node| memory.track(node));
        Ok(Self { cluster, client, kvctl: build.kvctl.clone(), memory })
    }

    pub(super) async fn create_keyspaces(&self, model: &Model, sharding: Sharding) -> Result<()> {
        for space in model.spaces() {
            let (name, kind) =
                (space.name(), if *space == Space::Range { KeyspaceKind::Range } else { KeyspaceKind::Hash });
            let mut request = CreateKeyspaceRequest { name: name.to_owned(), kind: kind.into(), ..Default::default() };
            let option = match sharding {
                Sharding::Single => Some("--split=off".to_owned()),
                Sharding::Even(shards) => {
                    let numbers = (1..shards).map(|shard| model.keys() * shard / shards);
                    request.split_keys = numbers.map(|number| DataSet::key(number).into()).collect();
                    None
                }
                Sharding::Growing { split_bytes } => {
                    request.shards = 1;
                    split_bytes.map(|bytes| format!("--split-size={}KiB", bytes >> 10))
                }
            };
            self.cluster.admin().await?.create_keyspace(request).await?;
            if let Some(option) = option {
                self.kvctl(&["keyspace", "update", name, &option]).await?;
            }
        }
        self.cluster.voters(NODES).await
    }

    /// Kills the nodes and removes their data.
    pub(super) async fn stop(self, keep_logs: bool) -> Result<()> {
        remove_cluster(self.cluster, keep_logs).await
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

    pub(super) fn pids(&self) -> Vec<u32> {
        pids(&self.cluster)
    }

    pub(super) fn target(&self, space: Space) -> ClusterTarget {
        ClusterTarget::new(self.client.keyspace(space.name()), Consistency::Linearizable)
    }

    pub(super) async fn stored(&self, model: &Model) -> Result<StoredData> {
        let lost = self.cluster.node(LOST_NODE).data_dir();
        let (replaced, peers): (Vec<_>, Vec<_>) = self.directories().into_iter().partition(|path| *path == lost);
        let counts = wait::until("the list of shards", WAIT_TIMEOUT, || self.shard_counts(model)).await?;
        Ok(StoredData {
            values_mib: model.mib(),
            mean_mib: stored_mib(&self.directories()),
            replaced_mib: stored_mib(&replaced),
            peer_mib: stored_mib(&peers),
            shards: counts.iter().sum(),
        })
    }

    pub(super) async fn feature_level(&self) -> Result<u32> {
        Ok(self.cluster.admin().await?.catalog().await?.feature_level)
    }

    /// Returns the number of shards of each keyspace.
    async fn shard_counts(&self, model: &Model) -> Result<Vec<usize>> {
        let counts = model
            .spaces()
            .iter()
            .map(|space| async move { anyhow::Ok(self.cluster.admin().await?.shard_ids(space.name()).await?.len()) });
        try_join_all(counts).await
    }

    /// Writes the model's batches.
    pub(super) async fn write(&self, model: &Model) -> Result<()> {
        let targets: &Vec<_> = &model.spaces().iter().map(|space| (*space, self.target(*space))).collect();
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

    /// Fails unless all keyspaces have been split, and waits for the nodes to go idle.
    pub(super) async fn settle(&self, model: &Model) -> Result<()> {
        wait::until("all keyspaces to be split", WAIT_TIMEOUT, || async {
            sleep(POLL_INTERVAL).await;
            let counts = self.shard_counts(model).await?;
            ensure!(counts.iter().all(|shards| *shards > 1), "they have {counts:?} shards");
            Ok(())
        })
        .await?;
        compactions_finished(&self.pids(), QUIET_INTERVAL).await
    }

    pub(super) async fn back_up(&self, model: &Model) -> Result<Backup> {
        let directory = tempfile::Builder::new().prefix("kv-bench-backup-").tempdir()?;
        let path = directory.path().to_string_lossy();
        let mut arguments = vec!["backup", "create", &path, "--rate", BACKUP_RATE];
        if let [space] = model.spaces() {
            arguments.extend(["--only", space.name()]);
        }
        let created = self.kvctl_json(&arguments).await?;
        Ok(Backup { directory, keys: created.pointer("/backup/keys").and_then(Value::as_u64) })
    }

    /// Also removes the backup, because a replacement needs its disk space.
    pub(super) async fn verify_backup(&self, model: &Model, Backup { directory, keys }: Backup) -> Result<()> {
        ensure!(keys == Some(model.total_keys()), "the backup has {keys:?} keys instead of {}", model.total_keys());
        let verified = self.kvctl_json(&["backup", "verify", &directory.path().to_string_lossy()]).await?;
        ensure!(verified.get("is_whole") == Some(&Value::Bool(true)), "kvctl reported {verified}");
        Ok(directory.close()?)
    }

    pub(super) async fn restore(&self, model: &Model, backup: &Backup) -> Result<()> {
        for space in model.spaces() {
            self.kvctl(&["backup", "restore", &backup.directory.path().to_string_lossy(), "--only", space.name()])
                .await?;
        }
        Ok(())
    }

    /// Deletes nine tenths of the keys as one range.
    pub(super) async fn delete(&self, model: &Model) -> Result<()> {
        let start = model.first_key();
        model.delete_most();
        self.kvctl(&["-k", Space::Range.name(), "del", "--start", &start, "--end", &model.first_key(), "--yes"])
            .await?;
        Ok(())
    }

    pub(super) async fn first_key(&self, model: &Model) -> Result<()> {
        let listed = self.kvctl(&["-k", Space::Range.name(), "scan", "--limit", "1", "--keys-only"]).await?;
        let expected = model.first_key();
        ensure!(listed.split_whitespace().any(|word| word == expected), "the scan listed {listed:?}, not {expected}");
        Ok(())
    }

    /// Kills and wipes a node, and waits until every shard has exchanged its replica for one on the new node. Returns
    /// the time from the node's start until it was a voter of every shard.
    pub(super) async fn replace(&mut self) -> Result<Duration> {
        self.memory.expect_exit(LOST_NODE);
        self.cluster.node_mut(LOST_NODE).kill().await?;
        // Removing gigabytes takes long enough to delay the requests of a concurrent load.
        let directory = self.cluster.node(LOST_NODE).data_dir();
        tokio::task::spawn_blocking(|| std::fs::remove_dir_all(directory)).await??;
        let started = Instant::now();
        self.cluster.node_mut(LOST_NODE).start().await?;
        self.memory.track(self.cluster.node(LOST_NODE));
        wait::until("the new node to be a voter of every shard", BACKGROUND_TIMEOUT, || async {
            sleep(REPAIR_POLL_INTERVAL).await;
            for shard in self.cluster.admin().await?.catalog().await?.shards {
                let replica = shard.replicas.iter().find(|replica| replica.node_id == NEW_NODE_ID);
                let is_voter = replica.is_some_and(|replica| replica.role() == ReplicaRole::Voter);
                ensure!(is_voter, "shard {} has no voter on the new node", shard.shard_id);
            }
            Ok(())
        })
        .await?;
        let duration = started.elapsed();
        self.cluster.voters(NODES).await?;
        Ok(duration)
    }

    /// Kills a node, and starts it again after `downtime`. Returns the time from its start until it has caught up.
    pub(super) async fn crash(&mut self, downtime: Duration) -> Result<Duration> {
        self.memory.expect_exit(CRASHING_NODE);
        self.cluster.node_mut(CRASHING_NODE).kill().await?;
        sleep(downtime).await;
        let started = Instant::now();
        self.start_again(CRASHING_NODE).await?;
        Ok(started.elapsed())
    }

    /// Starts a node that has stopped, and waits until it has caught up.
    async fn start_again(&mut self, number: usize) -> Result<()> {
        self.cluster.node_mut(number).start().await?;
        self.memory.track(self.cluster.node(number));
        self.cluster.ready().await?;
        self.caught_up().await
    }

    /// Waits until the nodes have removed this many expired keys since their start.
    pub(super) async fn expired(&self, keys: u64) -> Result<()> {
        wait::until(&format!("{keys} expired keys to be removed"), WAIT_TIMEOUT, || async {
            sleep(POLL_INTERVAL).await;
            let removed = self.cluster.counter_total(KEYS_EXPIRED).await?;
            ensure!(removed >= keys, "{removed} are");
            Ok(())
        })
        .await
    }

    /// Restarts one node after the other. Each node adds a round to the rows.
    pub(super) async fn restart_all(&mut self, mut rows: Recorder<'_>) -> Result<()> {
        for number in 1..=NODES {
            let began = Instant::now();
            self.memory.expect_exit(number);
            let status = self.cluster.node_mut(number).stop().await?;
            ensure!(status.success(), "node {number} stopped with {status}");
            let stopped = Instant::now();
            self.start_again(number).await?;
            rows.add("stopping a node", "s", (stopped - began).as_secs_f64());
            rows.add("starting a node and catching up", "s", stopped.elapsed().as_secs_f64());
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

    /// Reads samples of the keys, and fails unless they have the expected values.
    pub(super) async fn verify_samples(&self, model: &Model) -> Result<()> {
        let checks = stream::iter(model.samples()).map(|key| async move {
            let start = model.begin_read();
            let entry = self.client.keyspace(key.space.name()).get(DataSet::key(key.number)).await?;
            model.check(start, key, entry.as_ref().map(|entry| &*entry.value))
        });
        checks.buffer_unordered(SAMPLES_IN_FLIGHT).try_collect::<()>().await.context("verifying samples")
    }

    /// Verifies samples while the replaced node leads, so that it serves them.
    pub(super) async fn verify_new_node(&self, model: &Model) -> Result<()> {
        self.transfer_leaders(NEW_NODE_ID).await?;
        self.verify_samples(model).await?;
        self.transfer_leaders(SURVIVING_NODE_ID).await
    }

    async fn transfer_leaders(&self, node_id: u64) -> Result<()> {
        wait::until(&format!("node {node_id} to lead"), WAIT_TIMEOUT, || async {
            self.cluster.admin().await?.lead_all(node_id).await;
            let leaders = BTreeSet::from_iter(leaders(&self.cluster, Space::Range.name()).await?);
            ensure!(leaders == [node_id].into(), "the leaders are on {leaders:?}");
            Ok(())
        })
        .await
    }

    /// Scans all shards at the same time.
    pub(super) async fn verify_keys(&self, model: &Model) -> Result<()> {
        let mut scans = Vec::new();
        for &space in model.spaces() {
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
    pub(super) async fn compare_replicas(&self) -> Result<()> {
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

    /// Runs the build's kvctl, and returns its output.
    async fn kvctl(&self, arguments: &[&str]) -> Result<String> {
        let timeout = format!("--timeout={}s", REQUEST_TIMEOUT.as_secs());
        let all = [&[timeout.as_str()], arguments].concat();
        let ran = CommandOutput::of(kvctl::command_of(&self.kvctl, &self.cluster.endpoints(), &all).args(&all)).await?;
        ensure!(ran.code == Some(0), "kvctl failed: {}", ran.stderr.trim());
        Ok(ran.stdout)
    }

    async fn kvctl_json(&self, arguments: &[&str]) -> Result<Value> {
        let output = self.kvctl(&[&["-o", "json"], arguments].concat()).await?;
        serde_json::from_str(&output).with_context(|| format!("kvctl printed {output:?}"))
    }
}
