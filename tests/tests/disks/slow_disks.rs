//! On disks where a sync takes seconds, writes are slow, but shards keep or elect a leader, and reads do not wait.
//!
//! Disks that fail are tested in `bad_disks`, and disks that fill up in `disk_full`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use futures::future::{join_all, try_join_all};
use kv_client::{Client, Keyspace};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::pb::admin::v1::{
    CreateKeyspaceRequest, KeyspaceKind, ReplicaStatus, SetBalanceRequest, TransferLeaderRequest, UpdateKeyspaceRequest,
};
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{
    BatchWriteRequest, Consistency, GetRequest, PutOperation, ReadOptions, RequestHeader, WriteOperation,
};
use kv_tests::clients::admin::{Admin, with_change_timeout};
use kv_tests::clients::raw;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::BadDisk;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};

const SYNC_TIME: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const WRITERS: u64 = 4;

/// Three nodes with one shard, whose disks can be made slow.
struct SlowCluster {
    cluster: Cluster,
    disks: Vec<BadDisk>,
    client: Client,
    keyspace: Keyspace,
}

impl SlowCluster {
    async fn start(settings: Settings, directory: &Path) -> Result<Self> {
        Self::restart(Cluster::start(settings.shards(1)).await?, directory).await
    }

    /// Turns fast failover off, so that lease reads take another path than linearizable ones.
    async fn with_leader_leases(settings: Settings, directory: &Path) -> Result<Self> {
        let cluster = Cluster::start(settings.shards(1)).await?;
        let request =
            UpdateKeyspaceRequest { name: "default".into(), fast_failover: Some(false), ..Default::default() };
        cluster.admin().await?.service().update_keyspace(with_change_timeout(request)).await?;
        Self::restart(cluster, directory).await
    }

    async fn restart(mut cluster: Cluster, directory: &Path) -> Result<Self> {
        cluster.admin().await?.service().set_balance(with_change_timeout(SetBalanceRequest { paused: true })).await?;
        let mut disks = Vec::new();
        for number in 1..=3 {
            let disk = BadDisk::new(&directory.join(number.to_string()))?;
            cluster.node_mut(number).stop().await?;
            cluster.node_mut(number).preload(Some(disk.library()));
            cluster.restart(number).await?;
            disks.push(disk);
        }
        // Every write outlasts its first attempt.
        let client = Client::builder().endpoints(cluster.endpoints()).attempt_timeout(SYNC_TIME / 2);
        let client = client.timeout(REQUEST_TIMEOUT).connect().await?;
        let keyspace = client.keyspace("default");
        keyspace.put("key", "old").await?;
        Ok(Self { cluster, disks, client, keyspace })
    }

    /// Creates a keyspace with two shards, and returns it with a key of each.
    async fn sharded_keyspace(&self) -> Result<(Keyspace, [&'static str; 2])> {
        let request = CreateKeyspaceRequest {
            name: "sharded".to_owned(),
            kind: KeyspaceKind::Range.into(),
            split_keys: vec!["m".into()],
            ..CreateKeyspaceRequest::default()
        };
        self.cluster.admin().await?.create_keyspace(request).await?;
        let keyspace = self.client.keyspace("sharded");
        let keys = ["a", "z"];
        for key in keys {
            keyspace.put(key, "old").await?;
        }
        Ok((keyspace, keys))
    }

    fn slow_down_all(&self, sync_time: Duration) -> Result<()> {
        self.disks.iter().try_for_each(|disk| disk.delay_syncs(sync_time))
    }

    async fn leader(&self) -> Result<ReplicaStatus> {
        wait::until("the shard to have a leader", HANG_TIMEOUT, || async {
            let shard = self.cluster.admin().await?.shards("default").await?.pop().context("no shard")?;
            shard.replicas.into_iter().find(|replica| replica.role == "leader").context("no leader")
        })
        .await
    }

    /// Reads the key at one node, without retries.
    async fn read_at(&self, node: u64, consistency: Consistency) -> Result<Vec<u8>> {
        let read = Some(ReadOptions { consistency: consistency.into(), ..ReadOptions::default() });
        let request = GetRequest { header: raw::header(), key: "key".into(), read };
        let response = raw::kv(&self.cluster.node(usize::try_from(node)?).address()).await?.get(request).await?;
        Ok(response.into_inner().entry.context("the key is missing")?.value.to_vec())
    }

    async fn finish(self) -> Result<()> {
        self.disks.iter().try_for_each(BadDisk::disarm)?;
        self.cluster.finish().await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn on_slow_disks_the_leader_stays_serves_reads_and_logs_a_retried_write_once() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let nodes = SlowCluster::with_leader_leases(Settings::default(), directory.path()).await?;
    let before = nodes.leader().await?;
    nodes.slow_down_all(SYNC_TIME)?;

    let writes_each = choose(1, 4);
    let keyspace = &nodes.keyspace;
    let writer = |writer: u64| async move {
        for write in 0..writes_each {
            keyspace.put(format!("{writer}/{write}"), "value").await?;
        }
        anyhow::Ok(())
    };
    let reader = async {
        loop {
            for consistency in [Consistency::Linearizable, Consistency::Lease] {
                ensure!(nodes.read_at(before.node_id, consistency).await? == b"old");
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::select! {
        written = try_join_all((0..WRITERS).map(writer)) => written.map(drop)?,
        failed = reader => return failed,
    }

    let after = nodes.leader().await?;
    ensure!((after.node_id, after.term) == (before.node_id, before.term), "{before:?} became {after:?}");
    let entries = after.last_index - before.last_index;
    ensure!(entries <= WRITERS * writes_each, "{entries} entries for {} writes", WRITERS * writes_each);
    nodes.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_do_not_wait_for_the_leaders_disk_and_no_follower_is_ahead_of_them() -> Result<()> {
    let directory = tempfile::tempdir()?;
    // With these timeouts, the sync below is too short to count as hung.
    let settings = Settings::default().line("election_timeout_min = \"1500ms\"").line("election_timeout_max = \"2s\"");
    let nodes = SlowCluster::with_leader_leases(settings, directory.path()).await?;
    let leader = nodes.leader().await?;
    let follower = leader.node_id % 3 + 1;
    wait::until("the follower to apply the key", HANG_TIMEOUT, || nodes.read_at(follower, Consistency::Stale)).await?;
    let disk = nodes.disks.get(usize::try_from(leader.node_id)? - 1).context("no disk")?;
    disk.delay_syncs(SYNC_TIME * 2)?;

    let reader = async {
        let mut reads_while_committed = 0;
        loop {
            let status = nodes.leader().await?;
            let at_follower = nodes.read_at(follower, Consistency::Stale).await?;
            for consistency in [Consistency::Linearizable, Consistency::Lease] {
                let value = nodes.read_at(leader.node_id, consistency).await?;
                ensure!(value == b"new" || at_follower == b"old", "a {consistency:?} read is behind a follower");
                if value == b"new" {
                    return Ok(reads_while_committed);
                }
            }
            // The two followers commit the write long before the leader has synced it.
            reads_while_committed += u32::from(status.committed_index > leader.last_index);
        }
    };
    let (_, reads) = tokio::try_join!(async { Ok(nodes.keyspace.put("key", "new").await?) }, reader)?;
    ensure!(reads > 0, "the reads waited for the leader's sync");
    nodes.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn on_slow_disks_a_lost_leader_is_replaced() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut nodes = SlowCluster::start(Settings::default().production_timeouts(), directory.path()).await?;
    let before = nodes.leader().await?;
    // The nodes are idle, so they first notice their slow disks during the election.
    nodes.slow_down_all(choose(SYNC_TIME / 2, SYNC_TIME))?;
    let lost = usize::try_from(before.node_id)?;
    nodes.cluster.node_mut(lost).kill().await?;

    nodes.keyspace.put("key", "new").await?;
    let after = nodes.leader().await?;
    ensure!(nodes.read_at(after.node_id, Consistency::Linearizable).await? == b"new");
    // In the gate, a busy machine can cause another election.
    ensure!(after.term == before.term + 1 || !kv_tier::is_long(), "term {} became {}", before.term, after.term);
    nodes.disks.iter().try_for_each(BadDisk::disarm)?;
    nodes.cluster.restart(lost).await?;
    nodes.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn on_slow_disks_a_batch_across_shards_commits_and_releases_its_locks() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let nodes = SlowCluster::start(Settings::default(), directory.path()).await?;
    let (keyspace, keys) = nodes.sharded_keyspace().await?;
    nodes.slow_down_all(choose(SYNC_TIME / 2, SYNC_TIME))?;

    ensure!(keys.into_iter().fold(keyspace.batch(), |batch, key| batch.put(key, "new")).await?.applied());
    try_join_all(keys.map(|key| keyspace.put(key, "newer").into_future())).await?;
    nodes.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_on_the_same_keys_keep_their_queue_while_commits_are_slow() -> Result<()> {
    const QUEUED: u64 = 24;
    const TRANSACTIONS_EACH: u64 = 3;
    /// An uncontended transaction takes five. The first ones of all writers race, and some of them are aborted.
    const COMMANDS_EACH_MAX: u64 = 15;
    let directory = tempfile::tempdir()?;
    let nodes = SlowCluster::start(Settings::default(), directory.path()).await?;
    let (_, [first, second]) = nodes.sharded_keyspace().await?;
    let client = Client::builder().endpoints(nodes.cluster.endpoints()).attempt_timeout(REQUEST_TIMEOUT);
    let keyspace = client.timeout(REQUEST_TIMEOUT).connect().await?.keyspace("sharded");
    // Longer than a transaction yields to an older one that makes no progress.
    nodes.slow_down_all(Duration::from_millis(30))?;

    let before = nodes.cluster.counter_total("kv_commands_total").await?;
    let write = async |_| {
        for _ in 0..TRANSACTIONS_EACH {
            keyspace.batch().put(first, "new").put(second, "new").await?;
        }
        anyhow::Ok(())
    };
    try_join_all((0..QUEUED).map(&write)).await?;
    let commands = (nodes.cluster.counter_total("kv_commands_total").await? - before) / (QUEUED * TRANSACTIONS_EACH);
    ensure!(commands <= COMMANDS_EACH_MAX, "{commands} commands per transaction");
    nodes.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn transactions_that_cannot_commit_in_time_are_refused_before_they_prepare() -> Result<()> {
    /// A commit takes two syncs, so no machine commits a quarter of them in time.
    const CALLERS: usize = 200;
    let directory = tempfile::tempdir()?;
    let nodes = SlowCluster::start(Settings::default(), directory.path()).await?;
    let (keyspace, [first, second]) = nodes.sharded_keyspace().await?;
    let node = raw::kv(&nodes.cluster.node(1).address()).await?;
    nodes.slow_down_all(Duration::from_millis(30))?;

    let own_key = |number: usize| format!("caller/{number}");
    let write = async |number| {
        let put = |key: String| WriteOperation {
            operation: Some(Operation::Put(PutOperation { key: key.into(), ..Default::default() })),
        };
        let request = BatchWriteRequest {
            header: Some(RequestHeader { keyspace: "sharded".to_owned(), timeout_ms: 3000, ..Default::default() }),
            conditions: Vec::new(),
            operations: [first.to_owned(), second.to_owned(), own_key(number)].map(put).into(),
        };
        node.clone().batch_write(request).await.map_err(|status| ServiceError::from_status(&status))
    };
    let results = join_all((0..CALLERS).map(&write)).await;
    let mut prepared = 0;
    for outcome in ["committed", "yielded", "failed"] {
        prepared += nodes.cluster.counter_total(&format!("kv_transactions_total{{outcome=\"{outcome}\"}}")).await?;
    }
    let errors = || results.iter().filter_map(|result| result.as_ref().err());
    let refused = errors().filter(|error| matches!(error, ServiceError::Locked { .. })).count();
    let unknown = errors().filter(|error| error.outcome() == Outcome::Unknown).count();
    ensure!(
        refused >= CALLERS / 2 && prepared <= CALLERS as u64 / 2 && unknown <= CALLERS / 10,
        "{refused} were refused, {prepared} began to prepare, and {unknown} have an unknown outcome"
    );

    nodes.disks.iter().try_for_each(BadDisk::disarm)?;
    for (number, result) in results.iter().enumerate() {
        let is_applied = keyspace.get(own_key(number)).await?.is_some();
        let is_unknown = result.as_ref().is_err_and(|error| error.outcome() == Outcome::Unknown);
        ensure!(is_unknown || is_applied == result.is_ok(), "caller {number} got {result:?}");
    }
    nodes.finish().await
}

#[ignore = "long tier: a snapshot waits for a dozen syncs of two seconds"]
#[tokio::test(flavor = "multi_thread")]
async fn on_slow_disks_a_snapshot_of_several_shards_is_taken() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let nodes = SlowCluster::start(Settings::default(), directory.path()).await?;
    let (keyspace, keys) = nodes.sharded_keyspace().await?;
    nodes.slow_down_all(SYNC_TIME)?;

    let snapshot = keyspace.snapshot().await?;
    for key in keys {
        keyspace.put(key, "new").await?;
        ensure!(snapshot.get(key).await?.is_some_and(|entry| entry.value == "old"));
    }
    nodes.finish().await
}

#[ignore = "long tier: idles for ten seconds, and waits for ten syncs of two seconds"]
#[tokio::test(flavor = "multi_thread")]
async fn on_slow_disks_leadership_is_transferred_in_one_election() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let nodes = SlowCluster::start(Settings::default(), directory.path()).await?;
    nodes.slow_down_all(SYNC_TIME)?;
    nodes.keyspace.put("key", "slow").await?;
    // The measurement must outlast an idle period.
    tokio::time::sleep(SYNC_TIME * 5).await;
    let before = nodes.leader().await?;
    let to_node_id = before.node_id % 3 + 1;

    let mut request = tonic::Request::new(TransferLeaderRequest { shard_id: before.shard_id, to_node_id, epoch: 0 });
    request.set_timeout(REQUEST_TIMEOUT);
    nodes.cluster.admin().await?.service().transfer_leader(request).await?;
    nodes.keyspace.put("key", "new").await?;
    let after = nodes.leader().await?;
    ensure!((after.node_id, after.term) == (to_node_id, before.term + 1), "{before:?} became {after:?}");
    nodes.finish().await
}

fn table_files(directory: &Path) -> Result<BTreeSet<PathBuf>> {
    let paths: BTreeSet<_> = std::fs::read_dir(directory)?.map(|file| Ok(file?.path())).collect::<Result<_>>()?;
    Ok(paths.into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "sst")).collect())
}

/// A single node that flushes often, with one key.
struct FlushingNode {
    node: NodeProcess,
    disk: BadDisk,
    client: Client,
}

impl FlushingNode {
    async fn start(directory: &Path) -> Result<Self> {
        let disk = BadDisk::new(&directory.join("disk"))?;
        let mut node = NodeProcess::new(1, directory, &[])?;
        node.configure(&["bootstrap = true", "default_shards = 1", "flush_interval = \"200ms\""].map(String::from))?;
        node.preload(Some(disk.library()));
        node.start().await?;
        let client = Client::builder().endpoints([node.address()]).timeout(HANG_TIMEOUT).connect().await?;
        wait::until("the default keyspace", HANG_TIMEOUT, || async { Ok(client.put("a", "1").await?) }).await?;
        Ok(Self { node, disk, client })
    }

    /// Writes a second key until a flush hangs.
    async fn await_blocked_sync(&self) -> Result<()> {
        wait::until("a flush to sync the directory", HANG_TIMEOUT, || async {
            self.client.put("b", "2").await?;
            ensure!(self.disk.hits()? > 0, "the directory was not synced");
            Ok(())
        })
        .await
    }

    async fn count_keys(&self) -> Result<usize> {
        Ok(self.client.scan().stream().try_collect::<Vec<_>>().await?.len())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_directory_sync_of_a_flush_blocks_no_request() -> Result<()> {
    // RocksDB requests up to two syncs per flush, and holds its mutex during the last.
    for skipped_syncs in 0..4 {
        let directory = tempfile::tempdir()?;
        let mut flushing = FlushingNode::start(directory.path()).await?;
        flushing.disk.block_data_directory_sync(skipped_syncs)?;
        flushing.await_blocked_sync().await?;
        ensure!(flushing.count_keys().await? == 2, "the scan missed keys");
        Admin::to(&flushing.node.address()).await?.node_status().await?;
        flushing.node.kill().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_manifest_names_new_files_only_after_the_directory_sync() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut flushing = FlushingNode::start(directory.path()).await?;
    flushing.disk.block_data_directory_sync(0)?;
    let data = flushing.node.data_dir().join("data");
    let older_files = table_files(&data)?;
    flushing.await_blocked_sync().await?;
    // A power cut would lose the directory entries that were not synced.
    flushing.node.kill().await?;
    table_files(&data)?.difference(&older_files).try_for_each(std::fs::remove_file)?;
    flushing.node.start().await?;
    ensure!(flushing.count_keys().await? == 2, "keys were lost");
    ensure!(flushing.node.stop().await?.success(), "the node did not stop cleanly");
    Ok(())
}
