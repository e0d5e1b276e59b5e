//! Power cuts during the garbage collection of blob files lose no acknowledged write, and leave no plaintext on an
//! encrypted disk. The load overwrites large values continuously.
//!
//! The unit tests of kv-raft (`state_machine::tests::blobs`) cover the steps of a collection, sizes, and reads without
//! blobs.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_tests::campaign::Campaign;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::data_files;
use kv_tests::cluster::replicas;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, choose};
use kv_workloads::recorder::Recorder;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

const KEYS: usize = 128;
const VALUE_BYTES: usize = 32 << 10;

/// Starts every value. It does not repeat itself, so compression would leave it intact.
const MARKER: &[u8] = b"Hs8dKe3JfY6gUc1A";

fn value(key: usize, version: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    StdRng::seed_from_u64(version * KEYS as u64 + key as u64).fill(&mut value[..]);
    [MARKER, &value].concat()
}

/// The acknowledged version of each key. One write may be in doubt.
struct Versions {
    acknowledged: [u64; KEYS],
    in_doubt: Option<usize>,
    random: StdRng,
}

impl Versions {
    async fn write(&mut self, client: &Client, key: usize) -> Result<()> {
        self.in_doubt = Some(key);
        let version = self.acknowledged.get_mut(key).context("no such key")?;
        client.put(format!("key{key}"), value(key, *version + 1)).await?;
        *version += 1;
        self.in_doubt = None;
        Ok(())
    }

    /// Leaves every fourth key alone, so that no blob file disappears without a collection.
    async fn overwrite_until_failure(&mut self, client: &Client) -> Result<()> {
        loop {
            let key = self.random.random_range(0..KEYS);
            if key % 4 != 0 {
                self.write(client, key).await?;
            }
        }
    }

    /// Reads all keys, and then repeats the write in doubt.
    async fn verify(&mut self, client: &Client) -> Result<()> {
        for (key, version) in self.acknowledged.into_iter().enumerate() {
            let found = client.get(format!("key{key}")).await?.with_context(|| format!("key {key} is lost"))?.value;
            let is_in_doubt = self.in_doubt == Some(key) && found == value(key, version + 1);
            ensure!(is_in_doubt || found == value(key, version), "key {key} does not have version {version}");
        }
        match self.in_doubt {
            Some(key) => self.write(client, key).await,
            None => Ok(()),
        }
    }
}

fn holds_plaintext(file: &Path) -> bool {
    // RocksDB may have deleted the file meanwhile.
    let content = fs::read(file).unwrap_or_default();
    let mut texts = content.split(|byte| !byte.is_ascii_alphanumeric());
    texts.any(|text| text.windows(MARKER.len()).any(|piece| piece == MARKER))
}

#[tokio::test(flavor = "multi_thread")]
async fn power_cuts_during_collection_lose_nothing_and_no_file_holds_plaintext() -> Result<()> {
    cut_during_collections(true).await
}

/// Also the negative control of the search for plaintext.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: repeats the same power cuts without encryption"]
async fn power_cuts_during_the_collection_of_unencrypted_blob_files_lose_nothing() -> Result<()> {
    cut_during_collections(false).await
}

async fn cut_during_collections(is_encrypted: bool) -> Result<()> {
    let settings = Settings::default().shards(1).power_cuts().line("flush_interval = \"200ms\"");
    let mut cluster = Cluster::start(if is_encrypted { settings.encrypted() } else { settings }).await?;
    if !cluster.can_cut_power() {
        // The harness has reported the skip.
        return cluster.discard().await;
    }
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_failpoints(Some("data.relocate=sleep(200)".to_owned()));
    cluster.restart(1).await?;
    let random = StdRng::seed_from_u64(kv_tier::seed());
    let mut versions = Versions { acknowledged: [0; KEYS], in_doubt: None, random };
    let client = cluster.client().await?;
    for key in 0..KEYS {
        versions.write(&client, key).await?;
    }

    let mut campaign = Campaign::new("power-cut");
    for cut in 1..=choose(2_u64, 10) {
        let client = cluster.client().await?;
        cluster.node(1).forget_failpoints_seen()?;
        let cut_in_collection = async {
            wait::until("a step of the collection", HANG_TIMEOUT, async || {
                ensure!(cluster.node(1).failpoints_seen()?.contains("data.relocate"));
                Ok(())
            })
            .await
        };
        tokio::select! {
            failed = versions.overwrite_until_failure(&client) => failed?,
            reached = cut_in_collection => reached?,
        }
        drop(client);
        cluster.cut_power().await?;
        campaign.fault("power of all disks");
        campaign.describe(json!({"blob_faults": cut, "encrypted_faults": if is_encrypted { cut } else { 0 }}));
        cluster.start_all().await.with_context(|| format!("after cut {cut}"))?;
        versions.verify(&cluster.client().await?).await.with_context(|| format!("after cut {cut}"))?;
    }
    campaign.read_back(versions.acknowledged.iter().sum(), KEYS as u64);
    replicas::check_all(&cluster, &Recorder::new(0)).await?;

    let live_bytes = (KEYS * VALUE_BYTES) as u64;
    for node in cluster.nodes() {
        wait::until("the garbage to be collected", HANG_TIMEOUT, async || {
            let bytes = cluster.counter_of_node(node.number(), "kv_data_blob_bytes").await?;
            let garbage = cluster.counter_of_node(node.number(), "kv_data_blob_garbage_bytes").await?;
            ensure!(bytes >= live_bytes && garbage <= bytes / 3, "{garbage} of {bytes} bytes are garbage");
            Ok(())
        })
        .await?;
        let plaintext = files_below(&node.data_dir())?.into_iter().find(|file| holds_plaintext(file));
        ensure!(plaintext.is_none() == is_encrypted, "the first file with plaintext is {plaintext:?}");
    }
    data_files::check_referenced(&cluster).await?;
    cluster.finish_storm().await?;
    campaign.finish()
}
