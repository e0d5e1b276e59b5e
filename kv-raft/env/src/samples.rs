//! The table property with a sample of an SST file's rows, from which the garbage in the file is estimated.
//!
//! The stored bytes are divided into consecutive strata, and one row stands for each (stratified sampling). Within a
//! stratum, a row's chance follows its size (weighted reservoir sampling). Blobs have their own strata. For example, if 12
//! of 48 equal strata are represented by deleted rows, a quarter of the file is garbage.
//!
//! The property is a list of records: a tag (1), a size (8), the length of a key (4), and the key. It also has a record
//! for each blob file that the SST file refers to, whose key is the file's number. Numbers are big endian.
//!
//! Not here: the exact size of each key prefix's blobs (`blob_sizes`); finding out which rows are dead (`tables`).

use std::collections::BTreeMap;

use crate::blob_sizes::blob_reference;

/// Strata are merged in pairs when they reach this number, until they have the largest size.
const STRATA_MAX: usize = 64;
const STRATUM_BYTES_MAX: u64 = 2 << 20;

/// A stratum is at least this many times as large as its key, which keeps the property small.
const BYTES_PER_KEY_BYTE_MIN: u64 = 256;

/// What RocksDB stores in a blob file besides the key and the value.
const BLOB_HEADER_BYTES: u64 = 32;

const TAG_BLOB: u8 = 1;
const TAG_TOMBSTONE: u8 = 2;
const TAG_SHADOWED: u8 = 4;
const TAG_BLOB_FILE: u8 = 8;

/// A row that stands for a part of a file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// The row's key.
    pub key: Vec<u8>,
    /// The stored size of the part.
    pub bytes: u64,
    /// Whether the part lies in blob files.
    pub is_blob: bool,
    /// Whether the row is a deletion.
    pub is_tombstone: bool,
    /// Whether a newer row has replaced this one. The property knows only the rows of its own file.
    pub is_shadowed: bool,
}

/// The samples of one sequence of stored bytes.
#[derive(Default)]
struct Strata {
    closed: Vec<Sample>,
    stratum_bytes: u64,
    /// The open stratum: its offset, the row chosen so far, and the size of its rows.
    start: u64,
    chosen: Sample,
    row_bytes: u64,
    /// The row that takes `row_bytes` past this value replaces the chosen one.
    replace_after: u64,
    random: u64,
}

impl Strata {
    /// Adds a row of `bytes` before compression. `offset` is the stored size of the preceding blocks.
    #[inline]
    fn add(&mut self, offset: u64, key: &[u8], bytes: u64, is_tombstone: bool, is_shadowed: bool) {
        let bytes_min = self.stratum_bytes.max(self.chosen.key.len() as u64 * BYTES_PER_KEY_BYTE_MIN);
        if offset.saturating_sub(self.start) > bytes_min {
            self.close(offset);
            self.thin_out();
        }
        self.row_bytes += bytes;
        if self.row_bytes > self.replace_after {
            key.clone_into(&mut self.chosen.key);
            self.chosen.is_tombstone = is_tombstone;
            self.chosen.is_shadowed = is_shadowed;
            self.replace_after = (self.row_bytes as f64 / self.next_fraction()) as u64;
        }
    }

    fn close(&mut self, offset: u64) {
        if std::mem::take(&mut self.row_bytes) > 0 {
            self.closed.push(Sample { bytes: offset.saturating_sub(self.start), ..self.chosen.clone() });
        }
        self.start = offset;
        self.replace_after = 0;
    }

    fn thin_out(&mut self) {
        if self.closed.len() < STRATA_MAX || self.stratum_bytes == STRATUM_BYTES_MAX {
            return;
        }
        self.stratum_bytes = (2 * self.start / STRATA_MAX as u64).min(STRATUM_BYTES_MAX);
        for sample in std::mem::take(&mut self.closed) {
            let fraction = self.next_fraction();
            match self.closed.last_mut().filter(|last| last.bytes < self.stratum_bytes * 3 / 4) {
                Some(last) => {
                    let bytes = last.bytes + sample.bytes;
                    if fraction * (bytes as f64) < sample.bytes as f64 {
                        *last = sample;
                    }
                    last.bytes = bytes;
                }
                None => self.closed.push(sample),
            }
        }
    }

    /// Returns a number above 0 and up to 1. The generator is Knuth's for MMIX, so equal files get equal samples.
    fn next_fraction(&mut self) -> f64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((self.random >> 32) + 1) as f64 / (1_u64 << 32) as f64
    }
}

/// Builds the property of one file.
#[derive(Default)]
pub(crate) struct Sampler {
    rows: Strata,
    blobs: Strata,
    blob_bytes: u64,
    blob_files: BTreeMap<u64, u64>,
    last_key: Vec<u8>,
}

pub(crate) fn new_sampler() -> Box<Sampler> {
    Box::default()
}

impl Sampler {
    /// Adds the file's next row. `offset` is the stored size of the blocks before the row's block.
    pub(crate) fn add_row(&mut self, offset: u64, key: &[u8], value: &[u8], is_blob: bool, is_tombstone: bool) {
        let is_shadowed = self.last_key == key;
        key.clone_into(&mut self.last_key);
        self.rows.add(offset, key, (key.len() + value.len()) as u64, is_tombstone, is_shadowed);
        if is_blob && let Some(blob) = blob_reference(value) {
            let bytes = BLOB_HEADER_BYTES + key.len() as u64 + blob.bytes;
            self.blobs.add(self.blob_bytes, key, bytes, false, is_shadowed);
            self.blob_bytes += bytes;
            *self.blob_files.entry(blob.file).or_default() += bytes;
        }
    }

    /// Returns the property. The last stratum of rows has the size 0, because RocksDB does not report where it ends.
    pub(crate) fn encode(&mut self) -> Vec<u8> {
        self.rows.close(self.rows.start);
        self.blobs.close(self.blob_bytes);
        let mut encoded = Vec::new();
        let mut record = |tag: u8, bytes: u64, key: &[u8]| {
            encoded.push(tag);
            encoded.extend(bytes.to_be_bytes());
            encoded.extend((key.len() as u32).to_be_bytes());
            encoded.extend(key);
        };
        for (strata, tag) in [(&self.rows, 0), (&self.blobs, TAG_BLOB)] {
            for Sample { key, bytes, is_tombstone, is_shadowed, .. } in &strata.closed {
                record(
                    tag + u8::from(*is_tombstone) * TAG_TOMBSTONE + u8::from(*is_shadowed) * TAG_SHADOWED,
                    *bytes,
                    key,
                );
            }
        }
        self.blob_files.iter().for_each(|(number, bytes)| record(TAG_BLOB_FILE, *bytes, &number.to_be_bytes()));
        encoded
    }
}

/// The decoded property.
#[derive(Clone, Debug, Default)]
pub struct Samples {
    /// The sampled rows. Their sizes add up to the SST file and its blobs.
    pub rows: Vec<Sample>,
    /// The exact size of the file's blobs, by the number of their blob file.
    pub blob_files: BTreeMap<u64, u64>,
}

impl Samples {
    /// Decodes the property of a file of `file_bytes`, of which `data_bytes` are rows. The rest is spread over them.
    #[must_use]
    pub fn decode(mut property: &[u8], data_bytes: u64, file_bytes: u64) -> Self {
        let records = std::iter::from_fn(|| {
            let (tag, rest) = property.split_first()?;
            let (bytes, rest) = rest.split_first_chunk()?;
            let (key_bytes, rest) = rest.split_first_chunk()?;
            let (key, rest) = rest.split_at_checked(u32::from_be_bytes(*key_bytes) as usize)?;
            property = rest;
            Some((*tag, u64::from_be_bytes(*bytes), key))
        });
        let mut samples = Self::default();
        let mut data_bytes_left = data_bytes;
        for (tag, mut bytes, key) in records {
            if tag == TAG_BLOB_FILE {
                samples.blob_files.extend(key.first_chunk().map(|number| (u64::from_be_bytes(*number), bytes)));
                continue;
            }
            let [is_blob, is_tombstone, is_shadowed] =
                [TAG_BLOB, TAG_TOMBSTONE, TAG_SHADOWED].map(|bit| tag & bit != 0);
            if !is_blob {
                bytes = if bytes == 0 { data_bytes_left } else { bytes.min(data_bytes_left) };
                data_bytes_left -= bytes;
                bytes = (u128::from(bytes) * u128::from(file_bytes) / u128::from(data_bytes.max(1))) as u64;
            }
            samples.rows.push(Sample { key: key.to_vec(), bytes, is_blob, is_tombstone, is_shadowed });
        }
        samples
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Samples numbered rows in blocks of eight. `sizes` returns a row's size before and after compression.
    fn sample(count: u32, sizes: impl Fn(u32) -> (usize, u64)) -> Samples {
        let (mut sampler, mut offset, mut stored) = (Sampler::default(), 0, 0);
        for number in 0..count {
            let (bytes, stored_bytes) = sizes(number);
            if number % 8 == 0 {
                offset = stored;
            }
            sampler.add_row(offset, &number.to_be_bytes(), &[0; 1000][..bytes], false, false);
            stored += stored_bytes;
        }
        let samples = Samples::decode(&sampler.encode(), stored, stored);
        assert_eq!(samples.rows.iter().map(|row| row.bytes).sum::<u64>(), stored);
        samples
    }

    fn percent(samples: &Samples, selects: impl Fn(u32) -> bool) -> u64 {
        let selected = samples.rows.iter().filter(|row| selects(u32::from_be_bytes(row.key[..].try_into().unwrap())));
        100 * selected.map(|row| row.bytes).sum::<u64>() / samples.rows.iter().map(|row| row.bytes).sum::<u64>()
    }

    #[test]
    fn a_regular_pattern_of_rows_is_estimated_from_few_samples() {
        let samples = sample(60_000, |_| (1000, 1000));
        assert!((STRATA_MAX / 2..=STRATA_MAX).contains(&samples.rows.len()), "{}", samples.rows.len());
        assert!(percent(&samples, |number| number % 2 == 0).abs_diff(50) <= 15);
        assert!(percent(&samples, |number| number < 15_000).abs_diff(25) <= 3);
    }

    #[test]
    fn rows_count_with_their_stored_size() {
        let few_large = sample(60_000, |number| if number % 8 == 3 { (1000, 1000) } else { (0, 4) });
        assert!(percent(&few_large, |number| number % 8 == 3) >= 90);
        let few_incompressible = sample(60_000, |number| (1000, if number < 6_000 { 1000 } else { 10 }));
        assert!(percent(&few_incompressible, |number| number < 6_000) >= 85);
    }
}
