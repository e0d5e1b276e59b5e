//! An external merge sort of imported entries. Sorted runs are appended to one temporary file, and merged in one pass.
//!
//! Invariants:
//! - memory holds one run while sorting, and a small buffer and a key for each run while merging;
//! - of several entries with the same key, only the last one is returned.
//!
//! Not here: creating the file, and deciding whether to sort (`sorting`).

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Write as _};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use kv_proto::ids::KeyspaceId;
use kv_proto::keys::{self, Layout};

use super::record::Record;

/// A stored entry begins with the lengths of its sort key and value, its position and its expiry time.
const HEADER_BYTES: usize = 4 + 4 + 8 + 8;

/// The most that a stored entry adds to its key and value. A sort key begins with a keyspace and a slot.
pub(super) const ENTRY_OVERHEAD: usize = HEADER_BYTES + 4 + 2;

/// The size of one read or write of the file.
const BUFFER_BYTES_MAX: usize = 256 << 10;
const BUFFER_BYTES_MIN: usize = 4 << 10;

/// The runs divide this size among their buffers.
const MERGE_BUFFERS_BYTES: usize = 32 << 20;

/// Returns a key in the form that sorts as a scan of its keyspace does.
pub(super) fn sort_key(layout: Layout, key: &[u8]) -> Bytes {
    keys::encode(KeyspaceId(0), layout, key)
}

/// The place of an entry in the current run.
struct RunEntry {
    key: Range<usize>,
    end: usize,
}

/// Collects entries into sorted runs. [`Self::spill`] and [`Self::merge`] block.
pub(super) struct Sorter {
    layout: Layout,
    file: File,
    /// Where the runs are in the file.
    runs: Vec<Range<u64>>,
    bytes: Vec<u8>,
    entries: Vec<RunEntry>,
}

impl Sorter {
    /// Creates a sorter that writes to an empty file.
    pub(super) fn new(layout: Layout, file: File) -> Self {
        Self { layout, file, runs: Vec::new(), bytes: Vec::new(), entries: Vec::new() }
    }

    /// Adds an entry, whose key and value must be within the limits of a request.
    pub(super) fn push(&mut self, record: &Record) {
        let key = sort_key(self.layout, &record.key);
        self.bytes.put_u32(key.len() as u32);
        self.bytes.put_u32(record.value.len() as u32);
        self.bytes.put_u64(record.position);
        self.bytes.put_u64(record.expires_ms.unwrap_or(0));
        let start = self.bytes.len();
        self.bytes.put_slice(&key);
        self.bytes.put_slice(&record.value);
        self.entries.push(RunEntry { key: start..start + key.len(), end: self.bytes.len() });
    }

    /// Returns the memory that the current run needs.
    pub(super) fn run_bytes(&self) -> usize {
        self.bytes.len() + self.entries.len() * size_of::<RunEntry>()
    }

    /// Sorts the current run and appends it to the file.
    pub(super) fn spill(&mut self) -> io::Result<()> {
        let slice = |range: Range<usize>| self.bytes.get(range).unwrap_or_default();
        self.entries.sort_unstable_by_key(|entry| (slice(entry.key.clone()), entry.end));
        let mut output = BufWriter::with_capacity(BUFFER_BYTES_MAX, &self.file);
        for entry in self.entries.drain(..) {
            output.write_all(slice(entry.key.start - HEADER_BYTES..entry.end))?;
        }
        output.flush()?;
        let start = self.runs.last().map_or(0, |run| run.end);
        self.runs.push(start..start + self.bytes.len() as u64);
        self.bytes.clear();
        Ok(())
    }

    /// Spills the last run, and begins to merge all of them.
    pub(super) fn merge(mut self) -> io::Result<Merge> {
        self.spill()?;
        let file = Arc::new(self.file);
        let buffer_bytes = (MERGE_BUFFERS_BYTES / self.runs.len()).clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX);
        let open = |unread| BufReader::with_capacity(buffer_bytes, RunReader { file: Arc::clone(&file), unread });
        let runs = self.runs.into_iter().map(open).collect();
        let mut merge = Merge { layout: self.layout, runs, heads: BinaryHeap::new(), replaced: 0 };
        (0..merge.runs.len()).try_for_each(|run| merge.read_head(run))?;
        Ok(merge)
    }
}

/// Reads one run of the shared file.
struct RunReader {
    file: Arc<File>,
    unread: Range<u64>,
}

impl Read for RunReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = (self.unread.end - self.unread.start).min(buffer.len() as u64);
        let (buffer, _) = buffer.split_at_mut(length as usize);
        self.file.read_exact_at(buffer, self.unread.start)?;
        self.unread.start += length;
        Ok(buffer.len())
    }
}

/// The next entry of a run, whose value is still unread. Among equal keys, earlier runs come first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    key: Bytes,
    run: usize,
    value_bytes: usize,
    position: u64,
    expires_ms: u64,
}

/// Returns the entries of all runs in order.
pub(super) struct Merge {
    layout: Layout,
    runs: Vec<BufReader<RunReader>>,
    heads: BinaryHeap<Reverse<Head>>,
    /// The number of entries so far that were left out because a later one has their key.
    pub(super) replaced: u64,
}

impl Merge {
    /// Returns the entry with the next key. Blocks.
    pub(super) fn next_record(&mut self) -> io::Result<Option<Record>> {
        while let Some(Reverse(head)) = self.heads.pop() {
            let value = self.read(head.run, head.value_bytes)?;
            self.read_head(head.run)?;
            if self.heads.peek().is_some_and(|Reverse(next)| next.key == head.key) {
                self.replaced += 1;
                continue;
            }
            let key = keys::decode(self.layout, &head.key).ok_or(io::ErrorKind::InvalidData)?;
            let expires_ms = Some(head.expires_ms).filter(|at| *at != 0);
            return Ok(Some(Record { position: head.position, key, value, expires_ms }));
        }
        Ok(None)
    }

    fn read_head(&mut self, run: usize) -> io::Result<()> {
        let has_more =
            |reader: &&mut BufReader<RunReader>| !(reader.buffer().is_empty() && reader.get_ref().unread.is_empty());
        let Some(reader) = self.runs.get_mut(run).filter(has_more) else { return Ok(()) };
        let mut header = [0; HEADER_BYTES];
        reader.read_exact(&mut header)?;
        let mut header = header.as_slice();
        let key_bytes = header.get_u32() as usize;
        let value_bytes = header.get_u32() as usize;
        let key = self.read(run, key_bytes)?;
        self.heads.push(Reverse(Head {
            key,
            run,
            value_bytes,
            position: header.get_u64(),
            expires_ms: header.get_u64(),
        }));
        Ok(())
    }

    fn read(&mut self, run: usize, length: usize) -> io::Result<Bytes> {
        let mut bytes = vec![0; length];
        self.runs.get_mut(run).ok_or(io::ErrorKind::InvalidData)?.read_exact(&mut bytes)?;
        Ok(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn runs_merge_into_scan_order_and_the_last_duplicate_wins(
            entries in vec((vec(0..3_u8, 1..4), vec(any::<u8>(), 0..20), proptest::option::of(1..u64::MAX)), 0..100),
            run_bytes in 1..2000_usize,
            is_hash in any::<bool>(),
        ) {
            let layout = if is_hash { Layout::Hash } else { Layout::Range };
            let mut sorter = Sorter::new(layout, tempfile::tempfile()?);
            let mut expected = BTreeMap::new();
            for (position, (key, value, expires_ms)) in (1..).zip(entries.clone()) {
                let record = Record { position, key: key.into(), value: value.into(), expires_ms };
                sorter.push(&record);
                if sorter.run_bytes() >= run_bytes {
                    sorter.spill()?;
                }
                expected.insert(keys::encode(KeyspaceId(7), layout, &record.key), record);
            }
            let mut merge = sorter.merge()?;
            let merged = std::iter::from_fn(|| merge.next_record().transpose()).collect::<io::Result<Vec<_>>>()?;
            prop_assert_eq!(merge.replaced as usize, entries.len() - expected.len());
            prop_assert_eq!(merged, expected.into_values().collect::<Vec<_>>());
        }
    }
}
