//! The sorted files of a bulk load are encrypted, both before and after their ingestion.

use anyhow::{Result, ensure};
use futures::TryStreamExt as _;
use kv_client::latest::bulk::{Limiter, SortedWriter};
use kv_client::{Batch, Bytes};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tier::HANG_TIMEOUT;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::markers::{marker, search};
use super::{one_secure_node, run};
use crate::transfer::ingestion::{SMALL_WRITE_BUFFER, reached};

const KEYS: usize = 3000;

/// Loads a keyspace until the node stops at a failpoint. Returns the files that then hold plaintext.
async fn plaintext_at(settings: Settings, failpoint: &str) -> Result<Vec<String>> {
    let mut cluster = Cluster::start(settings.line(SMALL_WRITE_BUFFER)).await?;
    run(&cluster, "keyspace create sorted --range", 0).await?;
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_failpoints(Some(format!("{failpoint}=pause")));
    cluster.restart(1).await?;
    // The random bytes keep compression from hiding the marker.
    let mut random = StdRng::seed_from_u64(kv_tier::seed());
    let mut value = || Bytes::from_iter(marker("value").bytes().chain((0..1000).map(|_| random.random())));
    let entries: Vec<_> = (0..KEYS).map(|number| (format!("{number:06}"), value())).collect();
    let keyspace = cluster.client().await?.keyspace("sorted");
    let load = async {
        let writer = SortedWriter::new(Limiter::new(HANG_TIMEOUT), keyspace.clone());
        let put = |batch: Batch, (key, value): &(String, Bytes)| batch.put(key.clone(), value);
        let report = writer.write(&entries, |(_, value)| value.len(), put).await;
        // The scan ends the file.
        (report, keyspace.scan().limit(1).stream().try_collect::<Vec<_>>().await.map(drop))
    };
    tokio::select! {
        loaded = load => anyhow::bail!("the node did not stop at {failpoint}: {loaded:?}"),
        reached = reached(&cluster, failpoint) => reached?,
    }
    cluster.kill_all().await?;
    let directory = cluster.node(1).data_dir();
    let files = search(&directory)?.into_keys();
    let names = files.map(|file| Ok(file.strip_prefix(&directory)?.display().to_string())).collect();
    cluster.discard().await?;
    names
}

#[tokio::test(flavor = "multi_thread")]
async fn sorted_files_hold_no_plaintext_before_or_after_their_ingestion() -> Result<()> {
    let control = plaintext_at(one_secure_node(), "data.ingest").await?;
    ensure!(control.iter().any(|file| file.contains("run")), "the search misses the sorted file: {control:?}");
    for failpoint in ["data.ingest", "data.ingested"] {
        let found = plaintext_at(one_secure_node().encrypted(), failpoint).await?;
        ensure!(found.is_empty(), "plaintext at {failpoint} in {found:?}");
    }
    Ok(())
}
