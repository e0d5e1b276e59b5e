//! Injects I/O errors, torn writes, bit rot, ENOSPC and slow syncs into a cluster under load. The affected node exits
//! or refuses requests, no read returns a wrong value, and no acknowledged write is lost. The gate injects a few faults
//! that the seed chooses, and the long tier injects all of them. `BAD_DISK_ROUNDS` sets the number of rounds.
//!
//! See also: nearly full disks (`disk_full`), files damaged while the node is stopped (`damaged_files`), and power loss
//! (`power_cut`).

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kv_proto::levels::BLOB_FILES;
use kv_proto::pb::v1::{Consistency, GetRequest, PutRequest, ReadOptions, ScanRequest};
use kv_tests::campaign::{Campaign, setting};
use kv_tests::clients::raw::{self, header};
use kv_tests::clients::secured;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::data_files;
use kv_tests::cluster::logs;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::{BadDisk, Fault, Rule};
use kv_tests::load::{Load, Running};
use kv_tests::servers::node::NodeProcess;
use kv_tests::{http, wait};
use kv_tier::{HANG_TIMEOUT, choose};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

const GATE_ROUNDS: u64 = 1;
const LONG_ROUNDS: u64 = 10;
/// The gate injects one fault in this many.
const GATE_SHARE: usize = 5;
/// In the long tier, a node that exits because of a fault does so within this time.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// A value of this size is stored in a blob file.
const LARGE_VALUE_BYTES: usize = 16 << 10;

/// The expected reaction of the node whose disk has the fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reaction {
    /// The node logs the cause and exits.
    Exits,
    /// The node logs the cause and restarts itself.
    Restarts,
    /// The node exits, unless the fault hit a compaction, which the engine retries.
    MayExit,
    /// The fault itself kills the process.
    Dies,
    /// The node exits, fails the read or retries it, but never returns a wrong value.
    NeverWrong,
    /// The node keeps running.
    Continues,
}

const LOG: (&str, &str) = ("/data/log/", ".log");
const TABLES: (&str, &str) = ("/data/data/", ".sst");
const BLOBS: (&str, &str) = ("/data/data/", ".blob");
const ACKNOWLEDGED_FILE: (&str, &str) = ("/data/log/", "ACKNOWLEDGED");
const ALL: (&str, &str) = ("/data/", "");

/// A description, the fault, the affected files, the number of injections, and the expected reaction.
type Case = (&'static str, Fault, (&'static str, &'static str), u32, Reaction);

const CASES: [Case; 13] = [
    ("EIO of a sync of the log", Fault::SyncFails, LOG, 1, Reaction::Exits),
    ("EIO of a sync of a table", Fault::SyncFails, TABLES, 1, Reaction::MayExit),
    ("EIO of a write of the ACKNOWLEDGED file", Fault::WriteFails, ACKNOWLEDGED_FILE, 1, Reaction::Exits),
    ("EIO of a write of the log", Fault::WriteFails, LOG, 1, Reaction::Exits),
    ("EIO of a write of a table", Fault::WriteFails, TABLES, 1, Reaction::MayExit),
    ("ENOSPC of the log", Fault::DiskFull, LOG, 1, Reaction::Restarts),
    ("ENOSPC of a table", Fault::DiskFull, TABLES, 1, Reaction::MayExit),
    ("torn write of the log", Fault::Torn, LOG, 1, Reaction::Dies),
    ("torn write of a table", Fault::Torn, TABLES, 1, Reaction::Dies),
    ("rot in a table", Fault::Rot, TABLES, u32::MAX, Reaction::NeverWrong),
    ("short read of a table", Fault::ShortRead, TABLES, u32::MAX, Reaction::NeverWrong),
    ("EIO of a read of a table", Fault::ReadFails, TABLES, u32::MAX, Reaction::NeverWrong),
    ("slow syncs", Fault::Slow, ALL, 30, Reaction::Continues),
];

/// The name of the fault in docs/results/tests.md.
fn kind(fault: Fault) -> &'static str {
    match fault {
        Fault::SyncFails | Fault::WriteFails | Fault::ReadFails => "eio",
        Fault::DiskFull => "enospc",
        Fault::Torn | Fault::Dies => "torn",
        Fault::Rot => "rot",
        Fault::ShortRead => "short read",
        Fault::SyncLies => "lie",
        Fault::Slow | Fault::Hangs | Fault::SlowRead => "slow",
    }
}

fn load() -> Load {
    Load { writers: choose(3, 12), pace: Duration::from_millis(30), ..Load::default() }
}

/// A cluster under load whose nodes each have a fault-injecting disk.
struct Nodes {
    cluster: Cluster,
    disks: Vec<BadDisk>,
    load: Running,
    is_encrypted: bool,
}

impl Nodes {
    async fn start(directory: &Path, is_encrypted: bool) -> Result<Self> {
        let settings = Settings::default()
            .line("flush_interval = \"200ms\"")
            .line("log_entries_kept = 200")
            .line("log_cache = \"1MiB\"");
        let mut cluster = Cluster::start(if is_encrypted { settings.encrypted() } else { settings }).await?;
        let mut disks = Vec::new();
        for number in 1..=3 {
            let disk = BadDisk::new(&directory.join(number.to_string()))?;
            cluster.node_mut(number).stop().await?;
            cluster.node_mut(number).preload(Some(disk.library()));
            cluster.restart(number).await?;
            disks.push(disk);
        }
        let load = load().start(&cluster.client().await?);
        Ok(Self { cluster, disks, load, is_encrypted })
    }

    fn disk(&self, number: usize) -> Result<&BadDisk> {
        self.disks.get(number - 1).context("a disk for each node")
    }

    async fn await_hit(&self, number: usize, reaction: Reaction) -> Result<()> {
        wait::until("the fault to be hit", HANG_TIMEOUT, || async {
            let seen = if reaction == Reaction::NeverWrong { self.read_all(number).await } else { Ok(()) };
            ensure!(seen.is_err() || self.disk(number)?.hits()? > 0, "no system call has hit the fault");
            Ok(seen)
        })
        .await?
    }

    /// Scans the node's own replicas. An error is acceptable, but a wrong value fails the test.
    async fn read_all(&self, number: usize) -> Result<()> {
        let Ok(mut kv) = raw::kv(&self.cluster.node(number).address()).await else { return Ok(()) };
        let read = Some(ReadOptions { consistency: Consistency::Stale.into(), ..ReadOptions::default() });
        let mut cursor = Bytes::new();
        loop {
            let request = ScanRequest { header: header(), page_size: 500, cursor, read, ..ScanRequest::default() };
            let Ok(page) = kv.scan(request).await else { return Ok(()) };
            let page = page.into_inner();
            for entry in &page.entries {
                let (key, value) = (String::from_utf8(entry.key.to_vec())?, String::from_utf8_lossy(&entry.value));
                let right = !key.starts_with("put/") || value.trim_start().starts_with(&format!("{key}="));
                ensure!(right, "WRONG: {key} is {value}");
            }
            if page.cursor.is_empty() {
                return Ok(());
            }
            cursor = page.cursor;
        }
    }

    async fn inject(
        &mut self,
        number: usize,
        (_, fault, (part, suffix), times, reaction): Case,
        skip: u32,
    ) -> Result<()> {
        if reaction == Reaction::NeverWrong {
            // A restart empties the node's caches, so that reads reach the disk.
            self.cluster.node_mut(number).kill().await?;
            self.cluster.restart(number).await?;
        }
        self.disk(number)?.arm(Rule { fault, part, suffix, skip, times })?;
        self.await_hit(number, reaction).await?;
        let exited = match reaction {
            Reaction::Exits | Reaction::Dies => {
                let status =
                    self.cluster.node_mut(number).end_within(HANG_TIMEOUT).await?.context("the node did not exit")?;
                ensure!(status.code() == (reaction == Reaction::Exits).then_some(1), "the node exited with {status}");
                true
            }
            Reaction::MayExit | Reaction::NeverWrong => {
                self.cluster.node_mut(number).end_within(EXIT_TIMEOUT).await?.is_some()
            }
            Reaction::Restarts | Reaction::Continues => false,
        };
        self.load.progress(100).await?;
        self.disk(number)?.disarm()?;
        if exited {
            self.cluster.restart(number).await?;
        } else if reaction == Reaction::Restarts {
            self.cluster.ready().await?;
        } else if matches!(reaction, Reaction::MayExit | Reaction::NeverWrong)
            && (self.is_encrypted || !kv_tier::is_long())
        {
            // The node may still be about to exit: on a slow machine, or because re-encryption hit the fault later.
            self.read_all(number).await?;
            self.cluster.node_mut(number).kill().await?;
            self.cluster.restart(number).await?;
        }
        ensure!(!self.cluster.node_mut(number).has_ended()?, "the node exited later than expected");
        self.read_all(number).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disk_fault_causes_no_wrong_read_and_no_lost_write() -> Result<()> {
    inject_faults(rounds(), false).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: repeats the same faults with encryption"]
async fn disk_faults_during_key_rotations_cause_no_wrong_read_and_no_lost_write() -> Result<()> {
    inject_faults(rounds().div_ceil(2), true).await
}

fn rounds() -> u64 {
    setting("BAD_DISK_ROUNDS", GATE_ROUNDS, LONG_ROUNDS)
}

async fn inject_faults(rounds: u64, is_encrypted: bool) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut nodes = Nodes::start(directory.path(), is_encrypted).await?;
    let mut campaign = Campaign::new("disk");
    let mut number = 0;
    let mut encrypted_faults = 0;
    let mut random = StdRng::seed_from_u64(kv_tier::seed());
    let share = choose(GATE_SHARE, 1);
    for _ in 0..rounds {
        nodes.load.progress(500).await?;
        let first = random.random_range(0..share);
        for case in CASES.into_iter().skip(first).step_by(share) {
            let (name, fault, ..) = case;
            number = number % 3 + 1;
            if is_encrypted {
                let client = nodes.cluster.client().await?;
                wait::until("a key rotation", HANG_TIMEOUT, || secured::rotate_storage_keys(&client)).await?;
                encrypted_faults += 1;
                campaign.describe(json!({"encrypted_faults": encrypted_faults}));
            }
            let started = std::time::Instant::now();
            let skip = random.random_range(0..5);
            nodes.inject(number, case, skip).await.with_context(|| format!("{name} on node {number}"))?;
            println!("{name} on node {number}: {:?}", started.elapsed());
            campaign.fault(kind(fault));
        }
        let next = load().start(&nodes.cluster.client().await?);
        campaign.judged(std::mem::replace(&mut nodes.load, next).verify().await)?;
    }
    let Nodes { cluster, load, .. } = nodes;
    load.stop().await?;
    data_files::check_referenced(&cluster).await?;
    cluster.finish_storm().await?;
    campaign.finish()
}

/// Reads a key from the node's own replica.
async fn stale_get(node: &NodeProcess, key: &str) -> Result<Option<Bytes>> {
    let read = Some(ReadOptions { consistency: Consistency::Stale.into(), ..ReadOptions::default() });
    let request = GetRequest { header: header(), key: key.to_owned().into(), read };
    Ok(raw::kv(&node.address()).await?.get(request).await?.into_inner().entry.map(|entry| entry.value))
}

async fn await_value(node: &NodeProcess, key: &str, value: &[u8]) -> Result<()> {
    let found = wait::until("the replica to have the key", HANG_TIMEOUT, || async {
        stale_get(node, key).await?.context("the key is missing")
    });
    ensure!(found.await? == value, "node {} returned a wrong value", node.number());
    Ok(())
}

/// Injects a fault into node 1 while it writes or reads the blob of a new key, and waits until the node recovers.
async fn inject_blob_fault(cluster: &mut Cluster, disk: &BadDisk, fault: Fault) -> Result<()> {
    let rule = Rule { fault, part: BLOBS.0, suffix: BLOBS.1, skip: 0, times: u32::MAX };
    let key = format!("{fault:?}");
    // Decompression does not notice a flipped bit in an incompressible value.
    let mut value = vec![0_u8; LARGE_VALUE_BYTES];
    StdRng::seed_from_u64(kv_tier::seed()).fill(&mut value[..]);
    let client = cluster.client().await?;
    if matches!(fault, Fault::Rot | Fault::ShortRead | Fault::ReadFails) {
        client.put(key.clone(), value.clone()).await?;
        await_value(cluster.node(1), &key, &value).await?;
        // A restart flushes the value and empties the caches.
        cluster.node_mut(1).stop().await?;
        cluster.restart(1).await?;
        disk.arm(rule)?;
        let node = cluster.node(1);
        let response = wait::until("a read of the blob file", HANG_TIMEOUT, || async {
            let response = stale_get(node, &key).await;
            ensure!(disk.hits()? > 0, "no read has reached the file");
            Ok(response)
        });
        if let Ok(found) = response.await? {
            ensure!(found.is_some_and(|found| found == value), "the node returned a wrong value");
        }
    } else {
        disk.arm(rule)?;
        client.put(key.clone(), value.clone()).await?;
    }
    if matches!(fault, Fault::DiskFull | Fault::Slow) {
        let address = cluster.node(1).http_address();
        wait::until("the node to survive the fault", HANG_TIMEOUT, || async {
            ensure!(disk.hits()? > 0, "no system call has hit the fault");
            let (_, body) = http::get(&address, "/readyz").await?;
            ensure!(body.contains("the disk is full") == (fault == Fault::DiskFull), "/readyz answers {body}");
            Ok(())
        })
        .await?;
    } else {
        let status = cluster.node_mut(1).end_within(HANG_TIMEOUT).await?.context("the node did not exit")?;
        ensure!(disk.hits()? > 0, "the node exited before the fault");
        ensure!(status.code() == (fault != Fault::Torn).then_some(1), "the node exited with {status}");
    }
    let found = client.get(key.clone()).await?.context("the other nodes lost the key")?;
    ensure!(found.value == value, "the other nodes returned a wrong value");
    disk.disarm()?;
    cluster.start_all().await?;
    await_value(cluster.node(1), &key, &value).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_blob_file_fails_exits_and_the_cluster_serves_the_right_value() -> Result<()> {
    inject_blob_faults(false).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: repeats the same faults with encryption"]
async fn faults_of_encrypted_blob_files_cause_no_wrong_read_and_no_lost_write() -> Result<()> {
    inject_blob_faults(true).await
}

async fn inject_blob_faults(is_encrypted: bool) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let disk = BadDisk::new(directory.path())?;
    let settings = Settings::default().shards(1).line("flush_interval = \"200ms\"");
    let mut cluster = Cluster::start(if is_encrypted { settings.encrypted() } else { settings }).await?;
    cluster.voters(3).await?;
    wait::until("the feature level of blob files", HANG_TIMEOUT, || async {
        let level = cluster.admin().await?.catalog().await?.feature_level;
        ensure!(level >= BLOB_FILES, "the level is {level}");
        Ok(())
    })
    .await?;
    // The first fault is a read fault, which restarts the node and so loads the library.
    cluster.node_mut(1).preload(Some(disk.library()));
    let faults = [
        Fault::Rot,
        Fault::WriteFails,
        Fault::ShortRead,
        Fault::ReadFails,
        Fault::SyncFails,
        Fault::Torn,
        Fault::DiskFull,
        Fault::Slow,
    ];
    let mut campaign = Campaign::new("disk");
    for (count, fault) in (1_u64..).zip(faults).take(choose(2, faults.len())) {
        inject_blob_fault(&mut cluster, &disk, fault).await.with_context(|| format!("{fault:?}"))?;
        campaign.fault(kind(fault));
        campaign.describe(json!({"blob_faults": count, "encrypted_faults": if is_encrypted { count } else { 0 }}));
        campaign.read_back(1, 1);
    }
    data_files::check_referenced(&cluster).await?;
    cluster.finish_storm().await?;
    campaign.finish()
}

fn put(number: u32) -> PutRequest {
    PutRequest { header: header(), key: format!("key-{number}").into(), value: "value".into(), ..Default::default() }
}

/// A single node acknowledges each write after its own sync, so a write that is acknowledged after a fault was not
/// synced properly.
#[tokio::test(flavor = "multi_thread")]
async fn a_single_node_acknowledges_no_write_after_a_log_fault() -> Result<()> {
    for (fault, exits) in [(Fault::SyncFails, true), (Fault::WriteFails, true), (Fault::DiskFull, false)] {
        let directory = tempfile::tempdir()?;
        let disk = BadDisk::new(&directory.path().join("disk"))?;
        let lines = ["bootstrap = true", "default_shards = 1"].map(str::to_owned);
        let mut node = NodeProcess::new(1, directory.path(), &lines)?;
        node.preload(Some(disk.library()));
        node.start().await?;
        let mut kv = wait::until("the first write", HANG_TIMEOUT, || async {
            let mut kv = raw::kv(&node.address()).await?;
            kv.put(put(0)).await?;
            Ok(kv)
        })
        .await?;
        disk.arm(Rule { fault, part: LOG.0, suffix: LOG.1, skip: 50, times: 1 })?;
        let mut acknowledged = vec![0];
        // Writes until the process exits or restarts itself.
        for number in 1..5_000 {
            let was_hit = disk.hits()? > 0;
            let response = kv.put(put(number)).await;
            if response.is_ok() {
                // On a slow machine the node may have restarted itself before this write arrived.
                let restarted =
                    !exits && !kv_tier::is_long() && logs::contains(&node.log(), "restarts once space is available")?;
                ensure!(!was_hit || restarted, "{fault:?}: write {number} was acknowledged after the fault");
                acknowledged.push(number);
            }
            if was_hit && !exits || response.is_err() && node.has_ended()? {
                break;
            }
        }
        ensure!(acknowledged.len() > 20, "{fault:?}: only {} writes before the fault", acknowledged.len());
        disk.disarm()?;
        if exits {
            let status =
                node.end_within(HANG_TIMEOUT).await?.with_context(|| format!("{fault:?}: the node did not exit"))?;
            ensure!(status.code() == Some(1), "{fault:?}: {status}");
            node.start().await?;
        }
        for number in acknowledged {
            wait::until(&format!("key-{number} to be read"), HANG_TIMEOUT, || async {
                let mut kv = raw::kv(&node.address()).await?;
                let get = GetRequest { header: header(), key: format!("key-{number}").into(), read: None };
                ensure!(kv.get(get).await?.into_inner().entry.is_some(), "the key is lost");
                Ok(())
            })
            .await?;
        }
        node.stop().await?;
    }
    Ok(())
}
