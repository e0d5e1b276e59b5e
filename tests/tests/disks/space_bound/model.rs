//! Writes to one keyspace, and knows what its present and its remembered snapshots must contain.
//!
//! Deletions, overwrites and expiry spare a few random keys, so that a node cannot just drop whole files.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::{Stream, TryStreamExt as _};
use kv_client::{Entry, Keyspace};
use kv_proto::timestamp::Timestamp;
use kv_tier::HANG_TIMEOUT;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// Values from 8 KiB on are stored in blob files.
const TINY_BYTES: Range<usize> = 1..100;
const SMALL_BYTES: Range<usize> = 100..8000;
const SMALL_BLOB_BYTES: Range<usize> = 9000..20_000;
const LARGE_BYTES: Range<usize> = 9000..250_000;

const KEYS_PER_LARGE_VALUE: usize = 8;
const KEYS_PER_SURVIVOR: u32 = 40;
const KEYS_PER_BATCH: usize = 32;

/// Values are slices of this buffer. It is far larger than a block, so they do not compress.
static NOISE: LazyLock<Bytes> = LazyLock::new(|| {
    let mut noise = vec![0_u8; 4 << 20];
    StdRng::seed_from_u64(kv_tier::seed()).fill(&mut noise[..]);
    noise.into()
});

type Content = BTreeMap<String, Bytes>;

enum Write {
    Put(Range<usize>),
    PutExpiring(Range<usize>, Duration),
    Delete,
}

pub(super) struct Model {
    keyspace: Keyspace,
    keys: usize,
    random: StdRng,
    present: Content,
    snapshots: Vec<(Timestamp, Content)>,
    /// The size of the values that were replaced or deleted since the first remembered snapshot.
    retained_bytes: usize,
}

fn key(number: usize) -> String {
    format!("key/{number:06}")
}

impl Model {
    pub(super) fn new(keyspace: Keyspace, keys: usize, seed: u64) -> Self {
        let random = StdRng::seed_from_u64(seed);
        Self { keyspace, keys, random, present: Content::new(), snapshots: Vec::new(), retained_bytes: 0 }
    }

    pub(super) fn name(&self) -> &str {
        self.keyspace.name()
    }

    /// Returns the size of the live and the retained data.
    pub(super) fn needed_bytes(&self) -> u64 {
        (self.present.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() + self.retained_bytes) as u64
    }

    pub(super) fn middle_key(&mut self) -> String {
        key(self.random.random_range(self.keys / 4..self.keys * 3 / 4))
    }

    /// Writes all keys, with small and large values.
    pub(super) async fn fill(&mut self, ttl: Option<Duration>) -> Result<()> {
        self.write(0..self.keys, |number, survives| {
            let bytes = if number.is_multiple_of(KEYS_PER_LARGE_VALUE) { LARGE_BYTES } else { SMALL_BYTES };
            Some(match ttl {
                Some(ttl) if !survives => Write::PutExpiring(bytes, ttl),
                _ => Write::Put(bytes),
            })
        })
        .await
    }

    pub(super) async fn fill_small(&mut self) -> Result<()> {
        self.write(0..self.keys, |_, _| Some(Write::Put(SMALL_BYTES))).await
    }

    /// Writes one small blob per flush, so that each gets a file of its own.
    pub(super) async fn trickle(&mut self, flush_interval: Duration) -> Result<()> {
        for number in 0..self.keys {
            self.write(number..number + 1, |_, _| Some(Write::Put(SMALL_BLOB_BYTES))).await?;
            tokio::time::sleep(flush_interval).await;
        }
        Ok(())
    }

    pub(super) async fn overwrite(&mut self) -> Result<()> {
        self.write(0..self.keys, |_, survives| (!survives).then_some(Write::Put(TINY_BYTES))).await
    }

    pub(super) async fn delete(&mut self) -> Result<()> {
        self.write(0..self.keys, |_, survives| (!survives).then_some(Write::Delete)).await
    }

    pub(super) async fn delete_range(&mut self) -> Result<()> {
        let range = key(self.random.random_range(1..20))..key(self.keys - self.random.random_range(1..20_usize));
        self.keyspace.delete_range(range.start.clone(), range.end.clone()).await?;
        self.present.retain(|key, _| !range.contains(key));
        Ok(())
    }

    pub(super) async fn delete_under_snapshot(&mut self, keep: Duration) -> Result<()> {
        self.keyspace.snapshot().keep(keep).await?;
        self.delete().await
    }

    /// Takes a snapshot that [`Self::verify`] reads, and pins it for `keep`.
    pub(super) async fn remember(&mut self, keep: Duration) -> Result<()> {
        let at = self.keyspace.snapshot().keep(keep).await?.timestamp();
        self.snapshots.push((at, self.present.clone()));
        Ok(())
    }

    pub(super) async fn verify(&self) -> Result<()> {
        for (at, content) in &self.snapshots {
            compare(self.keyspace.as_of(*at).scan().stream(), content).await.with_context(|| format!("at {at}"))?;
        }
        compare(self.keyspace.scan().stream(), &self.present).await
    }

    fn value(&mut self, bytes: Range<usize>) -> Bytes {
        let length = self.random.random_range(bytes);
        let start = self.random.random_range(0..NOISE.len() - length);
        NOISE.slice(start..start + length)
    }

    /// `choose` gets the number of each key, and whether the key is one of the few to spare.
    async fn write(&mut self, numbers: Range<usize>, choose: impl Fn(usize, bool) -> Option<Write>) -> Result<()> {
        for chunk in numbers.collect::<Vec<_>>().chunks(KEYS_PER_BATCH) {
            let mut batch = self.keyspace.batch();
            for &number in chunk {
                let Some(write) = choose(number, self.random.random_ratio(1, KEYS_PER_SURVIVOR)) else { continue };
                let key = key(number);
                let replaced = self.present.remove(&key).filter(|_| !self.snapshots.is_empty());
                self.retained_bytes += replaced.map_or(0, |value| value.len());
                batch = match write {
                    Write::Put(bytes) => {
                        let value = self.value(bytes);
                        self.present.insert(key.clone(), value.clone());
                        batch.put(key, value)
                    }
                    Write::PutExpiring(bytes, ttl) => batch.put_for(key, self.value(bytes), ttl),
                    Write::Delete => batch.delete(key),
                };
            }
            if !batch.is_empty() {
                // The client repeats the batch through a crash.
                ensure!(batch.timeout(HANG_TIMEOUT).await?.applied());
            }
        }
        Ok(())
    }
}

async fn compare(entries: impl Stream<Item = kv_client::Result<Entry>>, expected: &Content) -> Result<()> {
    let mut entries = std::pin::pin!(entries);
    for (key, value) in expected {
        let entry = entries.try_next().await?.with_context(|| format!("{key} is lost"))?;
        ensure!(entry.key == key.as_bytes(), "found {:?} instead of {key}", entry.key);
        ensure!(entry.value == *value, "{key} has the wrong value");
    }
    ensure!(entries.try_next().await?.is_none(), "a deleted key has returned");
    Ok(())
}
