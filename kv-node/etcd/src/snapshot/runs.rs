//! Sorts the records that do not fit in the window through a scratch file, by external merge sort (docs/adr/0139).
//!
//! One pass writes each full window as a sorted run. The runs are then merged as the client receives the snapshot.
//!
//! Invariants: the merge yields every distinct record once and in order, or fails before its end.
//!
//! Not here: the multi-pass selection that needs no disk (`window`).

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::io;
use std::ops::Range;

use bytes::{Buf as _, BufMut as _, Bytes};

use super::window::{RECORD_OVERHEAD_BYTES, Record, Window};
use crate::framing::PIECE_BYTES;
use crate::node::ScratchFile;

/// The merge reads this much of a run at once.
const READ_BYTES: usize = 4 << 10;

/// Stands in place of a key's length.
const LEASE_MARK: u32 = u32::MAX;

/// The runs that a pass has written so far.
pub(super) struct RunWriter {
    file: Box<dyn ScratchFile>,
    runs: Vec<Range<u64>>,
    longest_record_bytes: usize,
    /// The wrapping sum of the hashes of all records.
    checksum: u64,
}

impl RunWriter {
    pub(super) fn new(file: Box<dyn ScratchFile>) -> Self {
        Self { file, runs: Vec::new(), longest_record_bytes: 0, checksum: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Returns the memory of the merge: for each run one read, a partial record, and the next record.
    pub(super) fn merge_bytes(&self) -> usize {
        self.runs.len() * (READ_BYTES + 2 * (self.longest_record_bytes + RECORD_OVERHEAD_BYTES))
    }

    /// Moves all records of the window to a new run. Fails if the merge would need more than `merge_bytes_max`.
    pub(super) async fn add(&mut self, window: &mut Window, merge_bytes_max: usize) -> io::Result<()> {
        let start = self.runs.last().map_or(0, |run| run.end);
        let mut end = start;
        while window.bytes() > 0 {
            let mut piece = Vec::new();
            while piece.len() < PIECE_BYTES / 2
                && let Some(record) = window.pop()
            {
                let before = piece.len();
                encode(&record, &mut piece);
                self.longest_record_bytes = self.longest_record_bytes.max(piece.len() - before);
                self.checksum = self.checksum.wrapping_add(hash(&record));
            }
            end += piece.len() as u64;
            self.file.append(piece).await?;
        }
        self.runs.push(start..end);
        if self.merge_bytes() > merge_bytes_max {
            return Err(io::Error::other("the node lacks the memory to merge so many runs"));
        }
        Ok(())
    }

    pub(super) async fn into_merge(self) -> io::Result<Merge> {
        let Self { file, runs, checksum, .. } = self;
        let runs = runs.into_iter().map(|unread| Run { unread, buffer: Bytes::new() }).collect();
        let mut merge = Merge { file, runs, heads: BinaryHeap::new(), checksum };
        for position in 0..merge.runs.len() {
            merge.read_head(position).await?;
        }
        Ok(merge)
    }
}

/// The rest of a run.
struct Run {
    unread: Range<u64>,
    buffer: Bytes,
}

/// A k-way merge of all runs.
pub(super) struct Merge {
    file: Box<dyn ScratchFile>,
    runs: Vec<Run>,
    /// The next record of each unfinished run, with the run's position.
    heads: BinaryHeap<Reverse<(Record, usize)>>,
    /// The wrapping sum of the hashes of the unread records.
    checksum: u64,
}

impl Merge {
    /// Returns the next record, or `None` after the last.
    pub(super) async fn next(&mut self) -> io::Result<Option<Record>> {
        while let Some(Reverse((record, position))) = self.heads.pop() {
            self.read_head(position).await?;
            // Several pages may list the same lease.
            if self.heads.peek().is_none_or(|Reverse((next, _))| *next != record) {
                return Ok(Some(record));
            }
        }
        if self.checksum == 0 { Ok(None) } else { Err(damaged()) }
    }

    async fn read_head(&mut self, position: usize) -> io::Result<()> {
        let Some(run) = self.runs.get_mut(position) else { return Ok(()) };
        loop {
            if let Some(record) = decode(&mut run.buffer) {
                self.checksum = self.checksum.wrapping_sub(hash(&record));
                self.heads.push(Reverse((record, position)));
                return Ok(());
            }
            if run.unread.is_empty() {
                return Ok(());
            }
            let length = usize::try_from(run.unread.end - run.unread.start).unwrap_or(READ_BYTES).min(READ_BYTES);
            let data = self.file.read_at(run.unread.start, length).await?;
            run.unread.start += length as u64;
            run.buffer = [&run.buffer[..], &data].concat().into();
        }
    }
}

fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "its checksum differs")
}

fn hash(record: &Record) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(record)
}

fn encode(record: &Record, out: &mut Vec<u8>) {
    match record {
        Record::Lease { id, ttl } => {
            out.put_u32(LEASE_MARK);
            out.put_u64(*id);
            out.put_i64(*ttl);
        }
        Record::Key { revision, key } => {
            out.put_u32(u32::try_from(key.len()).expect("a key is bounded far below u32"));
            out.put_i64(*revision);
            out.put_slice(key);
        }
    }
}

/// Removes the first record from `buffer`, unless it is incomplete.
fn decode(buffer: &mut Bytes) -> Option<Record> {
    let mut rest = &buffer[..];
    let record = match rest.try_get_u32().ok()? {
        LEASE_MARK => Record::Lease { id: rest.try_get_u64().ok()?, ttl: rest.try_get_i64().ok()? },
        length => Record::Key { revision: rest.try_get_i64().ok()?, key: rest.split_off(..length as usize)?.into() },
    };
    let taken = buffer.len() - rest.len();
    buffer.advance(taken);
    Some(record)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Default)]
    struct Stored {
        data: Vec<u8>,
        read_bytes: usize,
    }

    struct MemoryFile(Arc<Mutex<Stored>>);

    #[tonic::async_trait]
    impl ScratchFile for MemoryFile {
        async fn append(&mut self, data: Vec<u8>) -> io::Result<()> {
            self.0.lock().data.extend(data);
            Ok(())
        }

        async fn read_at(&mut self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
            let mut stored = self.0.lock();
            stored.read_bytes += length;
            Ok(stored.data[usize::try_from(offset).unwrap()..][..length].to_vec())
        }
    }

    /// Returns keys of scattered revisions, some of them longer than a read, and leases that recur.
    fn records() -> Vec<Record> {
        let record = |number: u32| {
            let padding = if number % 100 == 1 { READ_BYTES + 1 } else { 0 };
            let key = format!("{number:05}{}", "-".repeat(padding)).into_bytes().into();
            match number % 50 {
                0 => Record::Lease { id: u64::MAX - u64::from(number % 200), ttl: 1 },
                _ => Record::Key { revision: i64::from(number * 7919 % 1000), key },
            }
        };
        (0..10_000).map(record).collect()
    }

    async fn write_runs(merge_bytes_max: usize) -> io::Result<(RunWriter, Arc<Mutex<Stored>>)> {
        let stored = Arc::default();
        let mut writer = RunWriter::new(Box::new(MemoryFile(Arc::clone(&stored))));
        let mut window = Window::default();
        // The first run takes several writes.
        let records = records();
        let (first, rest) = records.split_at(5000);
        for run in [first].into_iter().chain(rest.chunks(300)) {
            run.iter().for_each(|record| window.offer(record.clone()));
            writer.add(&mut window, merge_bytes_max).await?;
        }
        Ok((writer, stored))
    }

    async fn merged(writer: RunWriter) -> io::Result<Vec<Record>> {
        let mut merge = writer.into_merge().await?;
        let mut records = Vec::new();
        while let Some(record) = merge.next().await? {
            records.push(record);
        }
        Ok(records)
    }

    #[tokio::test]
    async fn a_merge_reads_each_byte_once_and_yields_each_record_once_and_in_order() {
        let (writer, stored) = write_runs(usize::MAX).await.unwrap();
        let mut expected = records();
        expected.sort();
        expected.dedup();
        assert!(merged(writer).await.unwrap() == expected);
        let stored = stored.lock();
        assert_eq!(stored.read_bytes, stored.data.len());
    }

    #[tokio::test]
    async fn a_damaged_file_fails_the_merge() {
        // In a lease's mark, its id, and a key.
        for offset in [0, 5, 1000] {
            let (writer, stored) = write_runs(usize::MAX).await.unwrap();
            stored.lock().data[offset] ^= 1;
            assert_eq!(merged(writer).await.err().map(|error| error.kind()), Some(io::ErrorKind::InvalidData));
        }
    }

    #[tokio::test]
    async fn runs_are_refused_if_their_merge_would_not_fit_in_memory() {
        assert!(write_runs(10 * READ_BYTES).await.is_err());
    }
}
