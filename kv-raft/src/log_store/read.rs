//! Reads Raft log entries from the segment files after they have left the in-memory cache.
//!
//! Invariants: a segment file is never recycled while it has a reader.
//!
//! Not here: the cache (`shard`); the record format (`record`).

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf as _, Bytes};
use kv_proto::ids::ShardId;
use parking_lot::Mutex;

use super::entry_index::{EntryIndex, Location};
use super::error::LogError;
use super::record::{self, Operation, RECORD_HEADER_BYTES, Record};
use super::segment::{Reader, Segment};
use crate::codec;
use crate::types::{Entry, LogId};

/// The read-ahead size, which covers many small records.
const WINDOW_BYTES: usize = 64 << 10;

/// The readable segments, by number.
#[derive(Debug, Default)]
pub(super) struct Files {
    segments: Mutex<BTreeMap<u64, Arc<Segment>>>,
    closed: AtomicBool,
}

impl Files {
    pub(super) fn add(&self, segment: Arc<Segment>) {
        self.segments.lock().insert(segment.header.number, segment);
    }

    pub(super) fn reader(&self, number: u64) -> Option<io::Result<Reader>> {
        self.segments.lock().get(&number).map(Segment::reader)
    }

    /// Removes a segment. Returns it only if it has no readers.
    pub(super) fn remove(&self, number: u64) -> Option<Segment> {
        self.segments.lock().remove(&number).and_then(Arc::into_inner)
    }

    pub(super) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Rejects further reads.
    pub(super) fn close(&self) {
        self.closed.store(true, Ordering::Release);
        self.segments.lock().clear();
    }

    /// Returns the runs to read for `range`, up to about `bytes` but at least one.
    pub(super) fn stretches(
        &self,
        shard: ShardId,
        points: &Mutex<EntryIndex>,
        range: &Range<u64>,
        bytes: u64,
    ) -> Result<Vec<EntryRun>, LogError> {
        // Hold both locks so that no segment disappears in between. The index is updated before a segment is removed.
        let points = points.lock();
        let segments = self.segments.lock();
        if self.is_closed() {
            return Err(LogError::Closed);
        }
        let stretch = |(at, entries): (Location, Range<u64>)| {
            let segment = segments.get(&at.segment);
            let segment = segment.ok_or_else(|| failed(shard, format!("segment {} was removed", at.segment)))?;
            let reader =
                segment.reader().map_err(|error| failed(shard, format!("{}: {error}", segment.path.display())))?;
            Ok(EntryRun { shard, reader, at, entries })
        };
        points.covering(range, bytes).into_iter().map(stretch).collect()
    }
}

fn failed(shard: ShardId, reason: impl Into<String>) -> LogError {
    LogError::Read { shard, reason: reason.into() }
}

/// A run of consecutive entries of one shard in one segment.
#[derive(Debug)]
pub(super) struct EntryRun {
    pub(super) shard: ShardId,
    pub(super) reader: Reader,
    /// The operation that contains the first entry.
    pub(super) at: Location,
    pub(super) entries: Range<u64>,
}

impl EntryRun {
    fn failed(&self, reason: &dyn std::fmt::Display) -> LogError {
        failed(self.shard, format!("{}: {reason}", self.reader.segment.path.display()))
    }

    /// Passes each encoded entry to `take` until it returns false.
    pub(super) fn read(&self, mut take: impl FnMut(u64, Bytes) -> Result<bool, LogError>) -> Result<(), LogError> {
        let mut window = Window { reader: &self.reader, offset: self.at.offset, bytes: Bytes::new() };
        let mut next = self.entries.start;
        let mut skipped = self.at.operation;
        while next < self.entries.end {
            let mut operations = match window.operations() {
                Ok(Some(operations)) => operations,
                Ok(None) => return Err(self.failed(&format!("entry {next} is missing"))),
                Err(error) => return Err(self.failed(&error)),
            };
            operations.advance(std::mem::take(&mut skipped).min(operations.len()));
            while let Some((shard, operation)) = record::next_operation(&mut operations).map_err(|e| self.failed(&e))? {
                let (true, Operation::Append(entries) | Operation::Move(entries)) = (shard == self.shard, operation)
                else {
                    continue;
                };
                for entry in entries {
                    let entry = entry.map_err(|error| self.failed(&error))?;
                    let is_next = next < self.entries.end && index(&entry) == Some(next);
                    if is_next {
                        next += 1;
                        if !take(next - 1, entry)? {
                            return Ok(());
                        }
                    }
                }
            }
        }
        Ok(())
    }
}

/// The index of an encoded entry, unverified.
fn index(entry: &Bytes) -> Option<u64> {
    let mut log_id = entry.get(4..).map(|_| entry.slice(4..))?;
    codec::decode_log_id(&mut log_id).ok().map(|log_id: LogId| log_id.index)
}

/// Decodes the entries of `range`, up to `bytes` but at least one.
pub(super) fn entries(stretches: &[EntryRun], range: &Range<u64>, bytes: usize) -> Result<Vec<Entry>, LogError> {
    let mut found: Vec<Entry> = Vec::new();
    let mut taken = 0_usize;
    let mut enough = false;
    for stretch in stretches {
        stretch.read(|index, encoded| {
            if index < range.start {
                return Ok(true);
            }
            taken = taken.saturating_add(encoded.len());
            enough = taken > bytes && !found.is_empty();
            if !enough {
                // Copy the entry, because a slice would keep the whole read buffer alive.
                let entry =
                    codec::decode_entry(Bytes::copy_from_slice(&encoded)).map_err(|error| stretch.failed(&error))?;
                let expected = range.start + found.len() as u64;
                if entry.log_id.index != expected {
                    return Err(stretch.failed(&format!("entry {expected} is missing")));
                }
                found.push(entry);
            }
            Ok(!enough)
        })?;
        if enough {
            break;
        }
    }
    Ok(found)
}

/// A buffered sequential reader of records.
struct Window<'a> {
    reader: &'a Reader,
    /// Where the next record begins.
    offset: u64,
    /// The buffered bytes at `offset`.
    bytes: Bytes,
}

impl Window<'_> {
    /// Returns the operations of the next record.
    fn operations(&mut self) -> io::Result<Option<Bytes>> {
        if self.bytes.len() < RECORD_HEADER_BYTES {
            self.bytes = self.reader.read(self.offset, WINDOW_BYTES)?;
        }
        let claimed = record::claimed(&self.bytes).map_or(0, |(length, _)| RECORD_HEADER_BYTES.saturating_add(length));
        if claimed > self.bytes.len() && claimed <= record::BYTES_MAX {
            self.bytes = self.reader.read(self.offset, claimed)?;
        }
        let Some(record) = Record::parse(&self.bytes, self.reader.segment.header.salt) else { return Ok(None) };
        let bytes = record.bytes();
        self.offset += bytes as u64;
        self.bytes = self.bytes.slice(bytes.min(self.bytes.len())..);
        self.reader
            .segment
            .operations(record)
            .map(Some)
            .ok_or_else(|| io::Error::other("a record fails authentication"))
    }
}
