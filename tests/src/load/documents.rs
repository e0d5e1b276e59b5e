//! Data sets for testing and measuring compression, and the steps that send them over the wire.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_client::Client;
use kv_proto::pb::admin::v1::UpdateNodeRequest;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::json;

use crate::clients::admin::{Admin, with_change_timeout};
use crate::cluster::Cluster;
use crate::cluster::settings::Settings;
use crate::wait;

const PREFIX: &str = "order/";
const BATCH_KEYS: usize = 100;
const VOCABULARY_WORDS: usize = 2000;
/// About the length of a JSON value.
const RANDOM_VALUE_BYTES: usize = 400;
const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// Keys with their values.
pub struct Documents(Vec<(String, Bytes)>);

impl Documents {
    /// Orders as compact JSON, with random 128-bit ids, numbers and words.
    #[must_use]
    pub fn json(count: usize) -> Self {
        Self::generate(count, |random| {
            let mut item = || {
                json!({
                    "sku": format!("SKU-{:06}", random.random_range(0..1_000_000)),
                    "title": format!("{} {}", word(random), word(random)),
                    "quantity": random.random_range(1..6),
                    "price": f64::from(random.random_range(0..20_000_u32)) / 100.0,
                })
            };
            let items = [item(), item(), item()];
            let order = json!({
                "id": format!("{:032x}", random.random::<u128>()),
                "customer": {
                    "id": random.random_range(0..10_000_000),
                    "name": format!("{} {}", word(random), word(random)),
                    "email": format!("{}@example.com", word(random)),
                },
                "status": if random.random_bool(0.5) { "paid" } else { "shipped" },
                "created_at": random.random_range(1_700_000_000_000..1_710_000_000_000_u64),
                "items": items,
            });
            order.to_string().into()
        })
    }

    /// Random bytes.
    #[must_use]
    pub fn random(count: usize) -> Self {
        Self::generate(count, |random| (0..RANDOM_VALUE_BYTES).map(|_| random.random::<u8>()).collect())
    }

    fn generate(count: usize, value: impl Fn(&mut SmallRng) -> Bytes) -> Self {
        let mut random = SmallRng::seed_from_u64(1);
        Self((0..count).map(|number| (format!("{PREFIX}{number:010}"), value(&mut random))).collect())
    }

    /// Divides the keys among concurrent writers.
    #[must_use]
    pub fn divide(&self, parts: usize) -> Vec<Self> {
        self.0.chunks(self.0.len().div_ceil(parts)).map(|part| Self(part.to_vec())).collect()
    }

    /// The total length of the keys and values.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()
    }

    /// Writes all keys, one batch at a time.
    pub async fn write(&self, client: &Client) -> Result<()> {
        for chunk in self.0.chunks(BATCH_KEYS) {
            chunk.iter().fold(client.batch(), |batch, (key, value)| batch.put(key, value)).await?;
        }
        Ok(())
    }

    /// Scans all keys and compares their values.
    pub async fn verify(&self, client: &Client) -> Result<()> {
        let mut entries: Vec<_> = client.scan().prefix(PREFIX).stream().try_collect().await?;
        entries.sort_by(|one, other| one.key.cmp(&other.key));
        let values = entries.iter().map(|entry| &entry.value);
        ensure!(values.eq(self.0.iter().map(|(_, value)| value)), "the {} values read differ", entries.len());
        Ok(())
    }
}

fn word(random: &mut SmallRng) -> String {
    let mut letters = SmallRng::seed_from_u64(random.random_range(0..VOCABULARY_WORDS) as u64);
    (0..letters.random_range(3..10)).map(|_| char::from(letters.random_range(b'a'..=b'z'))).collect()
}

/// One shard, with a log that is short enough for [`leave_behind`].
#[must_use]
pub fn with_short_log() -> Settings {
    Settings::default().shards(1).line("flush_interval = \"1s\"").line("log_entries_kept = 50")
}

/// Gives each of three nodes its own zone, so that they compress their Raft messages on fast links too.
pub async fn spread_over_zones(cluster: &Cluster) -> Result<()> {
    cluster.voters(3).await?;
    for node_id in 1..=3 {
        let request = UpdateNodeRequest { node_id, zone: Some(format!("zone{node_id}")), weight: None };
        cluster.admin().await?.service().update_node(with_change_timeout(request)).await?;
    }
    Ok(())
}

/// Stops node 3, and writes until it needs a snapshot.
pub async fn leave_behind(cluster: &mut Cluster, client: &Client) -> Result<()> {
    cluster.node_mut(3).stop().await?;
    let addresses = [1, 2].map(|number| cluster.node(number).address());
    let replica = async |address: &str| {
        let replicas = Admin::to(address).await?.node_status().await?.replicas;
        replicas.into_iter().find(|replica| replica.shard_id > 1).context("the node has no replica")
    };
    client.put("filler", "").await?;
    for address in &addresses {
        let missed = replica(address).await?.last_index;
        wait::until("the log to be purged", WAIT_TIMEOUT, || async {
            for _ in 0..20 {
                client.put("filler", "").await?;
            }
            ensure!(replica(address).await?.purged_index > missed);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Waits until a standby that is being replicated to has all earlier writes of the primary.
pub async fn await_standby(primary: &Client, standby: &Client) -> Result<()> {
    // The first marker may arrive in the middle of the initial copy.
    for _ in 0..2 {
        let marker = format!("marker/{}", rand::random::<u64>());
        primary.put(&marker, "").await?;
        let arrived = || async { standby.get(&marker).await?.context("the marker is missing") };
        wait::until("the standby to catch up", WAIT_TIMEOUT, arrived).await?;
    }
    Ok(())
}
