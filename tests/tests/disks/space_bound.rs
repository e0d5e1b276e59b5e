//! Disk use follows live data: after writes stop, a node's SST and blob files shrink to 1.3 times those of a fresh
//! replica plus 16 MiB, and their number depends only on their size.
//!
//! Each keyspace follows a script that makes garbage in one way, and enough of it to exceed the bound alone. The seed
//! interleaves the scripts, and chooses values, surviving keys, split points and crashes. The test reads sizes from the
//! file system, and never requests a compaction.
//!
//! Node 1 holds all data, node 2 holds replicas temporarily, and node 3 receives the fresh replicas.

mod model;

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::kvctl;
use kv_tests::cluster::settings::Settings;
use kv_tests::cluster::{Cluster, data_files};
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use self::Step::{
    Delete, DeleteRange, DeleteUnderSnapshot, EndRetention, Fill, FillExpiring, FillSmall, Merge, MoveAndReturn,
    Overwrite, Pin, Remember, Split, SplitOffIdle,
};
use self::model::Model;

const SLACK_BYTES: u64 = 16 << 20;

/// The test needs at least the 30 s after which an idle shard releases its old versions.
const PROMISED_TIME: Duration = Duration::from_secs(300);

/// A node may have this many files, and another for each [`BYTES_PER_FILE`]. It merges small blob files from about 80 on.
const FILES_BASE: u64 = 128;
const BYTES_PER_FILE: u64 = 4 << 20;

const FLUSH_INTERVAL: Duration = Duration::from_millis(100);

/// The keys of a script that makes garbage, in the gate. Their values take about 24 MiB.
const KEYS: usize = 1250;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Fill,
    FillSmall,
    FillExpiring,
    Overwrite,
    Delete,
    DeleteRange,
    /// Deletes while a snapshot is pinned, which expires soon.
    DeleteUnderSnapshot,
    /// Pins a snapshot that outlasts the test, and is read at its end.
    Pin,
    /// Notes the present, which is read at the end of the test through the retention.
    Remember,
    EndRetention,
    Split,
    /// Splits off a shard that is never written to.
    SplitOffIdle,
    Merge,
    MoveAndReturn,
}

struct Script {
    keyspace: &'static str,
    retention: &'static str,
    keys: usize,
    steps: &'static [Step],
}

const fn script(keyspace: &'static str, retention: &'static str, keys: usize, steps: &'static [Step]) -> Script {
    Script { keyspace, retention, keys, steps }
}

const SCRIPTS: [Script; 9] = [
    script("deleted", "0s", KEYS, &[Fill, Split, Delete]),
    script("overwritten", "0s", KEYS, &[Fill, Overwrite]),
    script("expired", "0s", KEYS, &[Split, FillExpiring]),
    script("idle-half", "1s", KEYS, &[SplitOffIdle, Fill, Overwrite]),
    script("retention-ended", "1h", KEYS, &[Fill, Delete, EndRetention]),
    script("snapshot-ended", "0s", KEYS, &[Fill, DeleteUnderSnapshot]),
    script("moved", "0s", KEYS, &[Split, Fill, Merge, MoveAndReturn, DeleteRange]),
    script("pinned", "0s", 80, &[Fill, Pin, Overwrite, Split, MoveAndReturn, Delete]),
    script("retained", "1h", 80, &[Fill, Remember, Split, Overwrite, Remember, Merge, Delete]),
];

#[tokio::test(flavor = "multi_thread")]
async fn files_shrink_to_the_size_of_a_fresh_replica() -> Result<()> {
    run(Settings::default()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn encrypted_files_shrink_to_the_size_of_a_fresh_replica() -> Result<()> {
    run(Settings::default().encrypted()).await
}

async fn run(settings: Settings) -> Result<()> {
    let mut random = StdRng::seed_from_u64(kv_tier::seed());
    // With a short log, a new replica starts from a snapshot instead of repeating all writes.
    let settings = settings
        .nodes(1)
        .shards(1)
        .line(format!("flush_interval = \"{FLUSH_INTERVAL:?}\""))
        .line("log_entries_kept = 1");
    let mut cluster = Cluster::start(settings).await?;
    command(&cluster, "balance pause").await?;
    // In the long tier, these rows exceed RocksDB's base level of 256 MiB.
    let ballast = script("ballast", "0s", choose(250, 8000), &[]);
    let mut ballast = create(&cluster, &ballast, random.random()).await?;
    take(&cluster, &mut ballast, FillSmall).await?;
    let mut models = Vec::new();
    for script in &SCRIPTS {
        models.push(create(&cluster, script, random.random()).await?);
    }
    let mut trickled = create(&cluster, &script("trickled", "0s", 160, &[]), random.random()).await?;
    cluster.join_node().await?;
    tokio::try_join!(run_scripts(&mut cluster, &mut models, &mut random), trickled.trickle(FLUSH_INTERVAL))?;
    models.extend([ballast, trickled]);

    // The model's size comes first: copying a replica wakes it, and would also copy old versions that it wrongly keeps.
    let deadline = Instant::now() + PROMISED_TIME;
    let needed_bytes: u64 = models.iter().map(Model::needed_bytes).sum();
    await_bound(&cluster, 1, needed_bytes + needed_bytes / 10, deadline).await?;
    await_bound(&cluster, 2, 0, deadline).await?;
    let time_left = deadline.saturating_duration_since(Instant::now());
    for model in &models {
        model.verify().await.with_context(|| format!("keyspace {}", model.name()))?;
    }
    let fresh_bytes = copy_to_new_node(&mut cluster, &models).await?;
    ensure!(fresh_bytes >= needed_bytes * 9 / 10, "fresh replicas have {fresh_bytes} of {needed_bytes} bytes");
    await_bound(&cluster, 1, fresh_bytes, Instant::now() + time_left).await?;
    data_files::check_referenced(&cluster).await?;
    cluster.finish_storm().await
}

async fn command(cluster: &Cluster, line: &str) -> Result<()> {
    kvctl::expect(&cluster.endpoints(), &line.split(' ').collect::<Vec<_>>(), 0).await.map(drop)
}

async fn create(cluster: &Cluster, script: &Script, seed: u64) -> Result<Model> {
    let Script { keyspace, retention, keys, .. } = *script;
    command(cluster, &format!("keyspace create {keyspace} --range --replicas 1 --retention {retention}")).await?;
    Ok(Model::new(cluster.client().await?.keyspace(keyspace), keys * choose(1, 10), seed))
}

async fn run_scripts(cluster: &mut Cluster, models: &mut [Model], random: &mut StdRng) -> Result<()> {
    let mut turns: Vec<usize> =
        SCRIPTS.iter().enumerate().flat_map(|(index, script)| script.steps.iter().map(move |_| index)).collect();
    turns.shuffle(random);
    let mut crashing: Vec<&str> =
        SCRIPTS.iter().filter(|script| script.steps.contains(&Fill)).map(|script| script.keyspace).collect();
    crashing.shuffle(random);
    crashing.truncate(choose(2, 6));
    let mut remaining: Vec<_> = SCRIPTS.iter().map(|script| script.steps.iter()).zip(models).collect();
    let mut levels_max = 0;
    for turn in turns {
        let (steps, model) = remaining.get_mut(turn).context("no such script")?;
        let step = *steps.next().context("the script has ended")?;
        let began = Instant::now();
        if step == Fill && crashing.contains(&model.name()) {
            tokio::try_join!(crash_in_flush(cluster), model.fill(None))?;
        } else {
            take(cluster, model, step).await.with_context(|| format!("{step:?} in keyspace {}", model.name()))?;
        }
        if step == Fill {
            await_flush(cluster, model).await?;
        }
        levels_max = levels_max.max(levels(cluster).await?);
        let mebibytes = data_files::bytes(cluster.node(1))? >> 20;
        println!("{}: {step:?} took {:.1?}; node 1 has {mebibytes} MiB", model.name(), began.elapsed());
    }
    ensure!(!kv_tier::is_long() || levels_max >= 2, "RocksDB never had two levels below level 0");
    Ok(())
}

async fn take(cluster: &Cluster, model: &mut Model, step: Step) -> Result<()> {
    let mut admin = cluster.admin().await?;
    let shard = admin.first_shard(model.name()).await?;
    match step {
        Fill => model.fill(None).await,
        FillSmall => model.fill_small().await,
        FillExpiring => model.fill(Some(Duration::from_secs(2))).await,
        Overwrite => model.overwrite().await,
        Delete => model.delete().await,
        DeleteRange => model.delete_range().await,
        DeleteUnderSnapshot => model.delete_under_snapshot(Duration::from_secs(choose(3, 15))).await,
        Pin => model.remember(Duration::from_secs(3600)).await,
        Remember => model.remember(Duration::from_millis(1)).await,
        EndRetention => command(cluster, &format!("keyspace update {} --retention 0s --yes", model.name())).await,
        Split => admin.split_and_wait(shard, &model.middle_key()).await.map(drop),
        SplitOffIdle => admin.split_and_wait(shard, "a").await.map(drop),
        Merge => admin.merge_and_wait(shard).await,
        MoveAndReturn => {
            command(cluster, &format!("shard move {shard} --from 1 --to 2")).await?;
            command(cluster, &format!("shard move {shard} --from 2 --to 1")).await
        }
    }
}

/// Kills node 1 as soon as it has begun a blob file with large values, and restarts it.
async fn crash_in_flush(cluster: &mut Cluster) -> Result<()> {
    let before = data_files::sizes(cluster.node(1))?;
    let is_new_blob =
        |file: &std::path::PathBuf| file.extension().is_some_and(|found| found == "blob") && !before.contains_key(file);
    let began = Instant::now();
    while !data_files::sizes(cluster.node(1))?.iter().any(|(file, bytes)| *bytes >= 64 << 10 && is_new_blob(file)) {
        ensure!(began.elapsed() < HANG_TIMEOUT, "the node wrote no blob file");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    cluster.node_mut(1).kill().await?;
    println!("node 1 was killed");
    cluster.restart(1).await
}

/// Waits until all replicas of the keyspace have its writes so far in their files.
async fn await_flush(cluster: &Cluster, model: &Model) -> Result<()> {
    let admin = cluster.admin().await?;
    for listing in admin.clone().shards(model.name()).await? {
        let shard = listing.shard.context("the listing has no shard")?.shard_id;
        let applied = listing.replicas.iter().map(|replica| replica.applied_index).max().unwrap_or(0);
        wait::until("a flush", HANG_TIMEOUT, || async {
            let replicas = admin.clone().shard(shard).await?.replicas;
            ensure!(replicas.iter().all(|replica| replica.durable_index >= applied), "{replicas:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Counts the levels below level 0 in which node 1 has files.
async fn levels(cluster: &Cluster) -> Result<usize> {
    let (_, metrics) = kv_tests::http::get(&cluster.node(1).http_address(), "/metrics").await?;
    let series = metrics.lines().filter_map(|line| line.strip_prefix("kv_data_level_files{level=\""));
    Ok(series.filter(|rest| !rest.starts_with('0') && !rest.ends_with(" 0")).count())
}

/// Gives a new node a learner of every shard, and returns the size of its files.
async fn copy_to_new_node(cluster: &mut Cluster, models: &[Model]) -> Result<u64> {
    let node = cluster.join_node().await?;
    let cluster = &*cluster;
    let copies = models.iter().map(|model| async move {
        for shard in cluster.admin().await?.shard_ids(model.name()).await? {
            command(cluster, &format!("shard add-learner {shard} --node {node}")).await?;
        }
        await_flush(cluster, model).await
    });
    futures::future::try_join_all(copies).await?;
    data_files::bytes(cluster.node(node))
}

async fn await_bound(cluster: &Cluster, node: usize, fresh_bytes: u64, deadline: Instant) -> Result<()> {
    let bytes_max = fresh_bytes * 13 / 10 + SLACK_BYTES;
    let files_max = FILES_BASE + fresh_bytes / BYTES_PER_FILE;
    let began = Instant::now();
    wait::until("the files to shrink", deadline.saturating_duration_since(began), || async {
        let sizes = data_files::sizes(cluster.node(node))?;
        let bytes: u64 = sizes.values().sum();
        let files = sizes.len() as u64;
        let figures = format!(
            "node {node} has {bytes} bytes in {files} files; {fresh_bytes} bytes of data allow {bytes_max} in {files_max}"
        );
        ensure!(bytes <= bytes_max && files <= files_max, "{figures}");
        println!("after {:.1?}, {figures}", began.elapsed());
        Ok(())
    })
    .await
}
