//! Measures the progress of all shards during the faults of a storm, and their elections.
//!
//! A client of all nodes, including sick ones, keeps writing to every shard of the load and to the catalog.
//!
//! Not here: leaving each shard a healthy majority (schedule); the recovery after the faults (faults, recovery).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_proto::pb::admin::v1::UpdateKeyspaceRequest;
use kv_tier::HANG_TIMEOUT;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::schedule::Kind;
use crate::cluster::Cluster;
use crate::load::mixed::{self, ORDERED};
use crate::wait;

const WRITE_INTERVAL: Duration = Duration::from_millis(300);
/// So large that changing a keyspace's split size never causes a split.
const SPLIT_BYTES: u64 = 1 << 30;
/// The terms that a shard may begin for each sickness in the cluster. They include those of moves and balancing.
const TERMS_PER_SICKNESS: u64 = 3;

/// The results of the check.
#[derive(Clone, Copy, Debug)]
pub(super) struct Progress {
    /// The longest time until all shards had accepted a write.
    pub(super) slowest: Duration,
    /// The most terms that one shard began.
    pub(super) terms: u64,
}

/// The running check.
pub(super) struct ProgressCheck {
    stop: Arc<AtomicBool>,
    writer: JoinSet<Result<Duration>>,
    first_terms: BTreeMap<u64, u64>,
}

impl ProgressCheck {
    /// Waits until every shard tolerates a sick node, and starts to write.
    pub(super) async fn start(cluster: &Cluster) -> Result<Self> {
        cluster.voters(3).await?;
        let stop = Arc::new(AtomicBool::new(false));
        let mut writer = JoinSet::new();
        writer.spawn(keep_writing(cluster.client().await?, Arc::clone(&stop)));
        Ok(Self { stop, writer, first_terms: terms(cluster).await? })
    }

    pub(super) async fn finish(mut self, cluster: &Cluster) -> Result<Progress> {
        self.stop.store(true, Ordering::Relaxed);
        let slowest = self.writer.join_next().await.context("the writer is missing")???;
        let last_terms = terms(cluster).await?;
        let begun = self.first_terms.iter().filter_map(|(shard, first)| last_terms.get(shard)?.checked_sub(*first));
        Ok(Progress { slowest, terms: begun.max().context("no shard reported its term")? })
    }
}

impl Progress {
    pub(super) fn check_elections(self, injected: &BTreeMap<Kind, usize>) -> Result<()> {
        let sicknesses: usize = Kind::SICKNESSES.iter().filter_map(|kind| injected.get(kind)).sum();
        ensure!(sicknesses > 0, "no node fell sick");
        let allowed = TERMS_PER_SICKNESS * sicknesses as u64;
        ensure!(self.terms <= allowed, "a shard began {} terms, and at most {allowed} are allowed", self.terms);
        Ok(())
    }
}

/// Returns the longest time that a round of writes took.
async fn keep_writing(client: Client, stop: Arc<AtomicBool>) -> Result<Duration> {
    let mut slowest = Duration::ZERO;
    let mut split_bytes = SPLIT_BYTES;
    while !stop.load(Ordering::Relaxed) {
        split_bytes += 1;
        let began = Instant::now();
        let data = wait::until("every shard to take a write", HANG_TIMEOUT, || mixed::every_shard_serves(&client));
        let catalog =
            wait::until("the catalog to take a change", HANG_TIMEOUT, || change_catalog(&client, split_bytes));
        tokio::try_join!(data, catalog)?;
        slowest = slowest.max(began.elapsed());
        sleep(WRITE_INTERVAL).await;
    }
    Ok(slowest)
}

async fn change_catalog(client: &Client, split_bytes: u64) -> Result<()> {
    let request =
        UpdateKeyspaceRequest { name: ORDERED.to_owned(), split_bytes: Some(split_bytes), ..Default::default() };
    client.admin().latest().update_keyspace(request).await?;
    Ok(())
}

/// Returns the highest term of each shard.
async fn terms(cluster: &Cluster) -> Result<BTreeMap<u64, u64>> {
    let listings =
        wait::until("a list of the shards", HANG_TIMEOUT, || async { cluster.admin().await?.shards("").await });
    let mut terms = BTreeMap::new();
    for replica in listings.await?.into_iter().flat_map(|listing| listing.replicas) {
        let term = terms.entry(replica.shard_id).or_default();
        *term = replica.term.max(*term);
    }
    Ok(terms)
}
