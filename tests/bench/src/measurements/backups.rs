//! Benchmarks backup and restore throughput, put latency during backups and archiving, and the change archive's lag.
//!
//! Not here: correctness (`tests/tests/backup/restore.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use kv_backup::archiving::{ArchiveEvent, archive};
use kv_backup::create::{self, create};
use kv_backup::listing::{BackupSelector, find};
use kv_backup::progress::Progress;
use kv_backup::restore::{self, restore};
use kv_backup::target::Target;
use kv_client::latest::admin::CreateKeyspaceRequest;
use kv_client::{Client, Keyspace};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use tokio::task::JoinSet;

use crate::results::{KV, Results};
use crate::smoke::Size;

const KEYS: Size<u64> = Size { full: 1_000_000, smoke: 2000 };
const BATCH: u64 = 100;
const VALUE_BYTES: usize = 128;
/// A keyspace with one shard and history.
const NAME: &str = "copied";
/// Enough to keep the nodes busy without saturating the CPUs, which would distort latencies.
const WRITERS: u64 = 16;
/// Each writer's delay between writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);
/// How often the archive advances.
const ARCHIVE_INTERVAL: Duration = Duration::from_secs(5);

/// A task on its own thread, standing in for a separate process. Runs until it is stopped.
struct BackgroundTask<T> {
    stop: Arc<AtomicBool>,
    thread: std::thread::JoinHandle<Result<T>>,
}

impl<T: Send + 'static> BackgroundTask<T> {
    fn start<F: Future<Output = Result<T>>>(
        endpoints: Vec<String>,
        work: impl FnOnce(Client, Arc<AtomicBool>) -> F + Send + 'static,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(async { work(Client::connect(endpoints).await?, stopped).await })
        });
        Self { stop, thread }
    }

    async fn end(self) -> Result<T> {
        self.stop.store(true, Ordering::Relaxed);
        let ended = tokio::task::spawn_blocking(|| self.thread.join()).await?;
        ended.map_err(|_| anyhow::anyhow!("the background task panicked"))?
    }
}

/// Runs one round. The puts last for `duration` each: alone, during backups, and while changes are archived.
pub(crate) async fn measure(lines: &[String], duration: Duration) -> Result<Results> {
    let cluster = Cluster::start(Settings { lines: lines.to_vec(), ..Settings::default() }).await?;
    let client = cluster.client().await?;
    let endpoints = cluster.endpoints();
    let request = CreateKeyspaceRequest { name: NAME.into(), shards: 1, retention_seconds: 600, ..Default::default() };
    client.admin().latest().create_keyspace(request).await?;
    let keyspace = client.keyspace(NAME);
    let loaded = load(&keyspace).await?;
    let dir = tempfile::tempdir()?;
    let name = dir.path().display().to_string();
    let target = Target::open(&name, true)?;
    let only = vec![NAME.to_owned()];
    let options = create::Options { keyspaces: only.clone(), ..create::Options::default() };
    let begun = Instant::now();
    create(&client, &target, &options, &Progress::default()).await?;
    let copied = begun.elapsed();
    let manifest = find(&target, BackupSelector { keyspaces: &only, ..BackupSelector::default() }).await?;
    let renamed = [(NAME.to_owned(), "again".to_owned())].into();
    let asked = restore::Options { keyspaces: only, renamed, ..restore::Options::default() };
    let begun = Instant::now();
    let restored = restore(&client, &target, manifest, &asked, &Progress::default()).await?;
    let came_back = begun.elapsed();
    ensure!(format!("{restored:?}").contains(&KEYS.get().to_string()), "{restored:?}");

    write(&keyspace, Duration::from_secs(3)).await?;
    let alone = write(&keyspace, duration).await?;
    let of_backups = target.clone();
    let backups = BackgroundTask::start(endpoints.clone(), |client, stop| async move {
        while !stop.load(Ordering::Relaxed) {
            create(&client, &of_backups, &options, &Progress::default()).await?;
        }
        Ok(())
    });
    let during = write(&keyspace, duration).await?;
    backups.end().await?;
    let archiving = BackgroundTask::start(endpoints, |client, stop| follow(client, target, stop));
    // A sample of the lag needs two advances, both under load.
    let archived = write(&keyspace, duration.max(ARCHIVE_INTERVAL * 3)).await?;
    let behind = archiving.end().await?;
    client.close().await;
    cluster.discard().await?;
    let mut results = Results::default();
    results.set_parameter("keys", KEYS.get() as f64);
    for (system, latencies) in [("alone", alone), ("backing up", during), ("archiving", archived)] {
        results.of("put", system).add_percentiles("ms", latencies)?;
    }
    for (load, duration) in [("load", loaded), ("backup", copied), ("restore", came_back)] {
        results.of(load, KV).add("keys", "/s", KEYS.get() as f64 / duration.as_secs_f64());
    }
    let lag_seconds = behind.into_iter().reduce(f64::max).context("the archive did not advance twice")?;
    results.of("archive", KV).add("longest lag", "s", lag_seconds);
    Ok(results)
}

/// Loads the keys in sequential batches, and returns the elapsed time.
async fn load(keyspace: &Keyspace) -> Result<Duration> {
    let begun = Instant::now();
    for first in (0..KEYS.get()).step_by(usize::try_from(BATCH)?) {
        let keys = first..first + BATCH;
        keys.fold(keyspace.batch(), |batch, key| batch.put(format!("{key:012}"), [b'v'; VALUE_BYTES])).await?;
    }
    Ok(begun.elapsed())
}

/// Archives changes. Returns the archive's lag in seconds just before each advance.
async fn follow(client: Client, target: Target, stop: Arc<AtomicBool>) -> Result<Vec<f64>> {
    let behind = std::cell::RefCell::new((None, Vec::new()));
    let on_event = |event: ArchiveEvent<'_>| {
        if let ArchiveEvent::Reached(at) = event {
            let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
            let (last, found) = &mut *behind.borrow_mut();
            found.extend(last.map(|last: f64| now - last));
            *last = Some(at.millis() as f64 / 1e3);
        }
    };
    let stopped = async {
        while !stop.load(Ordering::Relaxed) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let only = [NAME.to_owned()];
    tokio::select! {
        ended = archive(&client, &target, &only, ARCHIVE_INTERVAL, &on_event) => ended?,
        () = stopped => {}
    }
    Ok(behind.into_inner().1)
}

/// Writes for `time`, and returns each write's latency in milliseconds.
async fn write(keyspace: &Keyspace, time: Duration) -> Result<Vec<f64>> {
    let until = Instant::now() + time;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let keyspace = keyspace.clone();
        writers.spawn(async move {
            let mut took = Vec::new();
            while Instant::now() < until {
                let number = (took.len() as u64 * 7919 + writer * 104_729) % KEYS.get();
                let begun = Instant::now();
                keyspace.put(format!("{number:012}"), [b'w'; VALUE_BYTES]).await?;
                took.push(begun.elapsed().as_secs_f64() * 1e3);
                tokio::time::sleep(WRITE_INTERVAL).await;
            }
            Ok::<_, kv_client::Error>(took)
        });
    }
    let mut all = Vec::new();
    while let Some(written) = writers.join_next().await {
        all.extend(written??);
    }
    Ok(all)
}
