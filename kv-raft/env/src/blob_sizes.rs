//! The table property that says how the blobs of an SST file are distributed over its keys, like TiKV's range
//! properties. RocksDB's own estimate assumes that all keys have equally many blobs.
//!
//! The property is a list of samples in key order: the key's length (4), the key, and the stored size of the blobs
//! after the previous sample up to this key (8). Numbers are big endian.
//!
//! Invariants: no sample spans two key prefixes, so the size of a whole prefix is exact.
//!
//! Not here: storing and finding the property (`tables`).

/// The length of the key prefix that separates the data of different replicas.
const PREFIX_BYTES: usize = 8;

/// A sample covers about 1/N of the earlier blobs of its prefix, but at most [`SAMPLE_BYTES_MAX`].
const SAMPLE_DIVISOR: u64 = 32;
const SAMPLE_BYTES_MAX: u64 = 4 << 20;

/// A file that refers to this many bytes of blobs may have replaced as many in deeper levels.
const LARGE_BYTES: u64 = 1 << 30;

/// The first byte of RocksDB's reference to a blob. The file number, offset and size follow as varints.
const BLOB_REFERENCE: u8 = 1;

/// Builds the property of one file.
#[derive(Default)]
pub(crate) struct BlobSizes {
    encoded: Vec<u8>,
    last_key: Vec<u8>,
    /// The blobs since the last sample, in the current prefix, and in the file.
    unsampled_bytes: u64,
    prefix_bytes: u64,
    file_bytes: u64,
}

pub(crate) fn new_blob_sizes() -> Box<BlobSizes> {
    Box::default()
}

impl BlobSizes {
    /// Adds a key whose value is a reference to a blob. Keys must not descend.
    pub(crate) fn add(&mut self, key: &[u8], reference: &[u8]) {
        if key.get(..PREFIX_BYTES) != self.last_key.get(..PREFIX_BYTES) {
            self.sample();
            self.prefix_bytes = 0;
        }
        key.clone_into(&mut self.last_key);
        let bytes = blob_reference(reference).map_or(0, |blob| blob.bytes);
        self.unsampled_bytes += bytes;
        self.prefix_bytes += bytes;
        self.file_bytes += bytes;
        if self.unsampled_bytes >= (self.prefix_bytes / SAMPLE_DIVISOR).min(SAMPLE_BYTES_MAX) {
            self.sample();
        }
    }

    fn sample(&mut self) {
        let bytes = std::mem::take(&mut self.unsampled_bytes);
        if let Ok(key_bytes) = u32::try_from(self.last_key.len())
            && bytes > 0
        {
            self.encoded.extend(key_bytes.to_be_bytes());
            self.encoded.extend(&self.last_key);
            self.encoded.extend(bytes.to_be_bytes());
        }
    }

    /// Returns the property, which is empty for a file without blobs.
    pub(crate) fn finish(&mut self) -> &[u8] {
        self.sample();
        &self.encoded
    }

    pub(crate) fn is_large(&self) -> bool {
        self.file_bytes >= LARGE_BYTES
    }
}

/// The location and the stored size of a blob.
pub(crate) struct BlobReference {
    pub(crate) file: u64,
    pub(crate) bytes: u64,
}

pub(crate) fn blob_reference(reference: &[u8]) -> Option<BlobReference> {
    let varints = reference.strip_prefix(&[BLOB_REFERENCE])?.split_inclusive(|byte| byte & 0x80 == 0);
    let mut numbers =
        varints.map(|varint| varint.iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f)));
    Some(BlobReference { file: numbers.next()?, bytes: numbers.nth(1)? })
}

/// Returns the number of a blob's file, or 0, which no file has.
pub(crate) fn blob_file_of(reference: &[u8]) -> u64 {
    blob_reference(reference).map_or(0, |blob| blob.file)
}

/// Sums the samples of a property from `start` up to, but excluding, `end`.
pub(crate) fn blob_bytes_between(mut property: &[u8], start: &[u8], end: &[u8]) -> u64 {
    let samples = std::iter::from_fn(|| {
        let (key_bytes, rest) = property.split_first_chunk()?;
        let (key, rest) = rest.split_at_checked(u32::from_be_bytes(*key_bytes) as usize)?;
        let (bytes, rest) = rest.split_first_chunk()?;
        property = rest;
        Some((key, u64::from_be_bytes(*bytes)))
    });
    let within = samples.skip_while(|(key, _)| *key < start).take_while(|(key, _)| *key < end);
    within.fold(0, |sum, (_, bytes)| sum.saturating_add(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_are_measured_exactly_and_their_parts_roughly() {
        let key = |prefix: u64, number: u32| [&prefix.to_be_bytes()[..], &number.to_be_bytes()].concat();
        // File 300, offset 5, 16,384 bytes, zstd.
        let reference = [BLOB_REFERENCE, 0xac, 0x02, 5, 0x80, 0x80, 0x01, 7];
        let mut sizes = BlobSizes::default();
        for (prefix, count) in [(1, 60_001), (2, 3)] {
            (0..count).for_each(|number| sizes.add(&key(prefix, number), &reference));
        }
        assert!(!sizes.is_large());
        let property = sizes.finish();
        assert!(property.len() < 16 << 10, "{} bytes", property.len());
        let blobs = |start: Vec<u8>, end: Vec<u8>| blob_bytes_between(property, &start, &end) >> 14;
        assert_eq!([1, 2, 3].map(|prefix| blobs(key(prefix, 0), key(prefix + 1, 0))), [60_001, 3, 0]);
        assert!(blobs(key(1, 20_000), key(1, 30_000)).abs_diff(10_000) <= 256);
    }
}
