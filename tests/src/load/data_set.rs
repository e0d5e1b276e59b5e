//! Data that a test or a benchmark can generate again, to write it in scattered key order and to verify it in key order.

use std::io::Write as _;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::StreamExt as _;
use kv_client::Keyspace;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::campaign::setting;

/// The size of every key.
pub const KEY_BYTES: u64 = 16;
const DEFAULT_VALUE_BYTES: usize = 1024;
/// Values are slices of a pool, which is larger than the window of any compression in the product.
const POOL_BYTES: usize = 8 << 20;
const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
/// A prime above any number of keys, so that multiplying by it permutes the keys.
const SCATTER: u64 = 2_654_435_761;
const KEYS_PER_CHUNK: u64 = 256;

/// The size of all data sets, in percent of the long tier's sizes.
pub fn percent() -> u64 {
    setting("PRESSURE_PERCENT", 100, 100).max(1)
}

fn scaled_bytes(mebibytes: u64) -> u64 {
    (mebibytes << 20) * percent() / 100
}

/// Numbered keys, whose values follow from their numbers and the seed of the process.
#[derive(Clone)]
pub struct DataSet {
    /// The number of keys.
    pub keys: u64,
    /// The size of every value.
    pub value_bytes: usize,
    pool: Bytes,
}

#[allow(clippy::indexing_slicing, reason = "every index is reduced to its range")]
impl DataSet {
    /// Values that look like base64, so that compression relieves neither a link nor a disk by much.
    pub fn random(mebibytes: u64) -> Self {
        Self::random_bytes(scaled_bytes(mebibytes))
    }

    /// Like [`DataSet::random`], but the size is not scaled.
    pub fn random_bytes(bytes: u64) -> Self {
        let mut random = StdRng::seed_from_u64(kv_tier::seed());
        let words = std::iter::repeat_with(|| random.random::<u64>().to_le_bytes());
        Self::new(bytes, words.flatten().take(POOL_BYTES).map(|byte| ALPHABET[usize::from(byte % 64)]).collect())
    }

    /// Values of compressible text, whose compactions cost the most CPU time.
    pub fn text(mebibytes: u64) -> Self {
        Self::text_bytes(scaled_bytes(mebibytes))
    }

    /// Like [`DataSet::text`], but the size is not scaled.
    pub fn text_bytes(bytes: u64) -> Self {
        let mut random = StdRng::seed_from_u64(kv_tier::seed());
        let mut word = || -> String {
            let letters = random.random_range(3..10);
            (0..letters).map(|_| random.random_range('a'..='p')).collect()
        };
        let words: Vec<String> = (0..48).map(|_| word()).collect();
        let mut pool = Vec::new();
        while pool.len() < POOL_BYTES {
            let [name, value] = [(); 2].map(|()| &words[random.random_range(0..words.len())]);
            pool.extend(format!("{name}={value}-{} ", random.random_range(0..1_000_000)).bytes());
        }
        Self::new(bytes, pool)
    }

    fn new(bytes: u64, pool: Vec<u8>) -> Self {
        Self { keys: bytes / DEFAULT_VALUE_BYTES as u64, value_bytes: DEFAULT_VALUE_BYTES, pool: pool.into() }
    }

    /// Divides the same amount of data into values of another size, which must be below 8 MiB.
    #[must_use]
    pub fn with_value_bytes(self, value_bytes: usize) -> Self {
        Self { keys: self.keys * self.value_bytes as u64 / value_bytes as u64, value_bytes, pool: self.pool }
    }

    /// The size of all keys and values.
    pub fn bytes(&self) -> u64 {
        self.keys * (KEY_BYTES + self.value_bytes as u64)
    }

    /// Returns a key. Keys sort by their numbers.
    pub fn key(number: u64) -> String {
        format!("k{number:015}")
    }

    /// Returns the value of a key. Numbers beyond the last key yield further values of the same kind.
    pub fn value(&self, number: u64) -> Bytes {
        let hash = number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        let start = hash as usize % (POOL_BYTES - self.value_bytes);
        self.pool.slice(start..start + self.value_bytes)
    }

    /// Returns the number of the key at a position of the scattered order, which contains every key once.
    pub fn scattered(&self, position: u64) -> u64 {
        position * SCATTER % self.keys
    }

    /// Returns all entries as JSON Lines in scattered order. Each chunk comes with the number of keys up to its end.
    pub fn chunks(&self) -> impl Iterator<Item = Result<(Vec<u8>, u64)>> {
        (0..self.keys).step_by(KEYS_PER_CHUNK as usize).map(move |first| {
            let end = (first + KEYS_PER_CHUNK).min(self.keys);
            let mut lines = Vec::new();
            for number in (first..end).map(|position| self.scattered(position)) {
                write!(lines, r#"{{"key":"{}","value":""#, Self::key(number))?;
                lines.extend_from_slice(&self.value(number));
                lines.extend_from_slice(b"\"}\n");
            }
            Ok((lines, end))
        })
    }

    /// Fails unless the keyspace holds exactly the entries from number `first` on. Returns their count.
    pub async fn verify(&self, keyspace: &Keyspace, first: u64) -> Result<u64> {
        let mut entries = keyspace.scan().stream();
        for number in first..self.keys {
            let key = Self::key(number);
            let entry = entries.next().await.with_context(|| format!("the keys from {key} on are missing"))??;
            ensure!(entry.key == key.as_bytes(), "found {:?} instead of {key}", entry.key);
            ensure!(entry.value == self.value(number), "{key} has the wrong value");
        }
        ensure!(entries.next().await.transpose()?.is_none(), "there are more keys than were written");
        Ok(self.keys - first)
    }
}
