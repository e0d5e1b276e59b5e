//! A node refuses to start on damaged files, another node's files or an invalid configuration. It names the cause and
//! deletes nothing. A corrupt block is never served, and a full disk makes the node read-only until space is freed.

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::{GetRequest, PutRequest, ScanRequest};
use kv_tests::clients::admin::Admin;
use kv_tests::clients::raw::{self, header};
use kv_tests::faults::disk::SmallDisk;
use kv_tests::files::{copy_directory, files_below, flip_bit, keep_only, largest_file, truncate};
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;

/// Enough for a few SST files and a log of some length.
const KEYS: usize = 400;

/// The configuration of a node that bootstraps its own cluster and flushes often.
fn single_node_config() -> Vec<String> {
    ["bootstrap = true", "default_shards = 1", "flush_interval = \"200ms\""].map(str::to_owned).to_vec()
}

async fn start_single_node(number: usize, below: &Path) -> Result<NodeProcess> {
    let mut node = NodeProcess::new(number, below, &single_node_config())?;
    node.start().await?;
    put_with_retries(&node, "first").await?;
    Ok(node)
}

/// A put that is retried while the node's first shards elect their leaders.
async fn put_with_retries(node: &NodeProcess, key: &str) -> Result<()> {
    wait::until("the first write", HANG_TIMEOUT, || async {
        let mut kv = raw::kv(&node.address()).await?;
        kv.put(put(key, 10)).await?;
        Ok(())
    })
    .await
}

fn put(key: &str, length: usize) -> PutRequest {
    PutRequest { header: header(), key: key.to_owned().into(), value: vec![b'v'; length].into(), ..Default::default() }
}

fn get(key: &str) -> GetRequest {
    GetRequest { header: header(), key: key.to_owned().into(), read: None }
}

fn file_name(file: &Path) -> String {
    file.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_in_use_is_named_in_the_startup_error() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut node = NodeProcess::new(1, directory.path(), &single_node_config())?;
    for address in [node.address(), node.http_address()] {
        let holder = TcpListener::bind(&address)?;
        let (status, output) = node.start_refused().await?;
        ensure!(!status.success(), "the node started");
        ensure!(output.contains(&address), "{address} is not named in: {output}");
        drop(holder);
    }
    node.start().await?;
    node.stop().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_data_directory_in_use_by_another_process_is_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut owner = start_single_node(1, directory.path()).await?;
    let mut intruder = NodeProcess::new(2, directory.path(), &single_node_config())?;
    symlink(owner.data_dir(), intruder.data_dir())?;
    let (status, output) = intruder.start_refused().await?;
    ensure!(!status.success() && output.contains("another process"), "{status}: {output}");
    put_with_retries(&owner, "still served").await?;
    ensure!(owner.stop().await?.success(), "the owner was disturbed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_files_of_another_node_are_refused() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut one = start_single_node(1, directory.path()).await?;
    let mut other = start_single_node(2, directory.path()).await?;
    one.stop().await?;
    other.stop().await?;
    // Combines the identity of the first node with each engine of the other node in turn.
    for engine in ["log", "data"].map(|name| one.data_dir().join(name)) {
        let kept = directory.path().join("kept");
        fs::rename(&engine, &kept)?;
        copy_directory(&other.data_dir().join(file_name(&engine)), &engine)?;
        let before = files_below(&one.data_dir())?.len();
        let (status, output) = one.start_refused().await?;
        ensure!(!status.success(), "the node started with the {} of another node", file_name(&engine));
        ensure!(output.contains(&file_name(&engine)), "{} is not named in: {output}", file_name(&engine));
        ensure!(files_below(&one.data_dir())?.len() >= before, "the node deleted files");
        fs::remove_dir_all(&engine)?;
        fs::rename(&kept, &engine)?;
    }
    one.start().await?;
    put_with_retries(&one, "as before").await?;
    one.stop().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_invalid_configuration_reports_all_errors_and_exits_with_2() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let lines = ["bootstrap_nodes = 65", "no_such_key = 1", "heartbeat_interval = \"10s\""];
    let mut node = NodeProcess::new(1, directory.path(), &lines.map(str::to_owned))?;
    let (status, output) = node.start_refused().await?;
    ensure!(status.code() == Some(2), "{status}: {output}");
    for key in ["bootstrap_nodes", "no_such_key", "election_timeout_min"] {
        ensure!(output.contains(key), "{key} is not named in: {output}");
    }
    ensure!(!node.data_dir().exists(), "the node created a data directory");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_data_directory_requires_bootstrap_or_join() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut node = NodeProcess::new(1, directory.path(), &[])?;
    let (status, output) = node.start_refused().await?;
    ensure!(status.code() == Some(2), "{status}: {output}");
    ensure!(output.contains("bootstrap") && output.contains("join"), "{output}");
    Ok(())
}

/// A kind of damage to a data directory.
struct Damage {
    what: &'static str,
    /// Selects the files to damage in a data directory.
    files: fn(&Path) -> Result<Vec<PathBuf>>,
    apply: fn(&Path) -> Result<()>,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_refuses_to_start_on_damaged_files_and_names_them() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut node = start_single_node(1, directory.path()).await?;
    let pristine = directory.path().join("pristine");
    fill(&node).await?;
    node.kill().await?;
    copy_directory(&node.data_dir(), &pristine)?;

    let manifest = |directory: &Path| Ok(vec![largest_named(directory, "MANIFEST-")?]);
    let log = |directory: &Path| Ok(vec![largest_file(&directory.join("log"), ".log")?]);
    let damages = [
        // Damages all tables, because a node that was killed during a flush or compaction leaves unreferenced ones.
        Damage { what: "truncated tables", files: tables, apply: |file| truncate(file, 60) },
        // The truncation point determines which records are missing. This one drops the tables, which precede all data
        // in the manifest.
        Damage { what: "a truncated manifest", files: manifest, apply: |file| keep_only(file, 200) },
        Damage { what: "a flipped bit in a manifest", files: manifest, apply: |file| flip_bit(file, 30) },
        Damage { what: "a flipped bit inside a log", files: log, apply: |file| flip_bit(file, 30) },
    ];
    for Damage { what, files, apply } in damages {
        restore(&pristine, &node)?;
        let files = files(&node.data_dir())?;
        files.iter().try_for_each(|file| apply(file))?;
        // Only the damaged engine is compared, because the node may have opened and closed the intact one.
        let engine = files.first().and_then(|file| file.parent()).context("the file has no parent directory")?;
        let before: BTreeSet<PathBuf> = files_below(engine)?.into_iter().collect();
        let (status, output) = node.start_refused().await.with_context(|| format!("{what}: {files:?}"))?;
        ensure!(!status.success(), "{what}: the node started on {files:?}");
        let is_named = files.iter().any(|file| output.contains(&file_name(file)));
        ensure!(is_named, "{what}: none of {files:?} is named in: {output}");
        let after: BTreeSet<PathBuf> = files_below(engine)?.into_iter().collect();
        let deleted: Vec<&PathBuf> = before.difference(&after).collect();
        ensure!(deleted.is_empty(), "{what}: the node deleted {deleted:?}");
    }

    restore(&pristine, &node)?;
    node.start().await?;
    let mut kv = raw::kv(&node.address()).await?;
    put_with_retries(&node, "again").await?;
    for key in 0..KEYS {
        let found = kv.get(get(&format!("key{key}"))).await?.into_inner();
        ensure!(found.entry.is_some(), "key{key} is lost without any damage");
    }
    node.stop().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_flipped_bit_in_a_table_is_never_served() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut node = start_single_node(1, directory.path()).await?;
    fill(&node).await?;
    node.stop().await?;
    let file = largest_file(&node.data_dir(), ".sst")?;
    flip_bit(&file, 40)?;
    // The block is read at startup or by the scan. In both cases the process exits and names the file.
    if node.start().await.is_ok() {
        let read = scan_all(&node).await;
        ensure!(read.is_err(), "a scan over a damaged table returned {read:?} keys");
        println!("the scan ended with: {:#}", read.err().context("the scan succeeded")?);
    }
    let named = || async {
        let log = fs::read_to_string(node.log())?;
        ensure!(log.contains(&file_name(&file)), "the log does not name the file");
        Ok(())
    };
    wait::until(&format!("{} to be named in the log", file_name(&file)), HANG_TIMEOUT, named).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_full_disk_is_read_only_until_there_is_space_again() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut lines = single_node_config();
    lines.extend(["disk_free_min = \"100MiB\"", "disk_check_interval = \"100ms\""].map(str::to_owned));
    let mut node = NodeProcess::new(1, directory.path(), &lines)?;
    let Some(disk) = SmallDisk::mount(&node.data_dir(), 200)? else {
        return Ok(kv_tier::skip("a full disk needs permission to mount a tmpfs")?);
    };
    node.start().await?;
    put_with_retries(&node, "before").await?;

    disk.fill_until_free(40)?;
    let mut kv = raw::kv(&node.address()).await?;
    wait::until("writes to be refused", HANG_TIMEOUT, || {
        let mut kv = kv.clone();
        async move {
            let status = kv.put(put("during", 10)).await.err().context("still accepted")?;
            let error = ServiceError::from_status(&status);
            ensure!(error.reason() == "READ_ONLY" && error.retry_after().is_some(), "{error:?}");
            Ok(())
        }
    })
    .await?;
    ensure!(kv.get(get("before")).await?.into_inner().entry.is_some(), "reads must continue");
    let status = Admin::to(&node.address()).await?.node_status().await?;
    ensure!(status.read_only, "the status does not report read-only mode");

    disk.empty()?;
    wait::until("writes to be accepted again", HANG_TIMEOUT, || {
        let mut kv = kv.clone();
        async move { Ok(kv.put(put("after", 10)).await.map(|_| ())?) }
    })
    .await?;
    node.stop().await?;
    drop(disk);
    Ok(())
}

/// Writes enough data to create tables, a manifest and a log.
async fn fill(node: &NodeProcess) -> Result<()> {
    let mut kv = raw::kv(&node.address()).await?;
    for key in 0..KEYS {
        kv.put(put(&format!("key{key}"), 2000)).await?;
    }
    // Once a second table exists, the first is complete and recorded in the manifest.
    wait::until("two tables of the data engine", HANG_TIMEOUT, || async {
        put_with_retries(node, "more").await?;
        ensure!(tables(&node.data_dir())?.len() > 1, "fewer than two tables exist");
        Ok(())
    })
    .await?;
    for key in 0..KEYS / 4 {
        kv.put(put(&format!("late{key}"), 2000)).await?;
    }
    Ok(())
}

fn restore(pristine: &Path, node: &NodeProcess) -> Result<()> {
    node.wipe()?;
    copy_directory(pristine, &node.data_dir())
}

fn tables(below: &Path) -> Result<Vec<PathBuf>> {
    let is_table =
        |file: &PathBuf| file_name(file).ends_with(".sst") && fs::metadata(file).is_ok_and(|is| is.len() > 0);
    Ok(files_below(below)?.into_iter().filter(is_table).collect())
}

fn largest_named(below: &Path, prefix: &str) -> Result<PathBuf> {
    let named = files_below(below)?.into_iter().filter(|file| file_name(file).starts_with(prefix));
    let size = |file: &PathBuf| fs::metadata(file).map_or(0, |metadata| metadata.len());
    named.max_by_key(size).with_context(|| format!("no {prefix} file below {}", below.display()))
}

async fn scan_all(node: &NodeProcess) -> Result<usize> {
    let mut kv = raw::kv(&node.address()).await?;
    let (mut cursor, mut seen) = (bytes::Bytes::new(), 0);
    loop {
        let request = ScanRequest { header: header(), page_size: 1000, cursor, ..ScanRequest::default() };
        let page = match kv.scan(request.clone()).await {
            Ok(page) => page.into_inner(),
            Err(status) => match ServiceError::from_status(&status).reason() {
                // The shard has no leader yet after the restart.
                "NO_LEADER" | "NOT_LEADER" | "NOT_READY" | "KEYSPACE_NOT_FOUND" => {
                    cursor = request.cursor;
                    continue;
                }
                _ => bail!("{status:?}"),
            },
        };
        seen += page.entries.len();
        cursor = page.cursor;
        if cursor.is_empty() {
            return Ok(seen);
        }
    }
}
