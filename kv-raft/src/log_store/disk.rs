//! Writes the Raft log's segment files: appends each batch as one record with one fsync, rotates segments and reclaims
//! old ones.
//!
//! The oldest segment is recycled once it has no live entries. Idle shards would pin old segments forever, so when the
//! segments are much larger than the live entries, each write also rewrites some entries of the oldest segment until it
//! is free. Re-encryption frees the segments of an old storage key in the same way.
//!
//! Invariants:
//! - A record is added to the index ([`ShardIndex`]) only after it is synced and recorded in `ACKNOWLEDGED`.
//! - Segments are removed oldest first, so the remaining numbers are consecutive.
//! - A segment has one storage key, so the first write after a key change starts a new segment.
//!
//! Not here: batching and callbacks (`writer`); recovery at startup (`replay`).

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use kv_proto::ids::ShardId;

use super::acknowledged::Acknowledged;
use super::buffer::Buffer;
use super::directory::Directory;
use super::entry_index::{Location, SegmentUsage};
use super::options::{Sizes, SpaceLimit};
use super::queue::{Action, Change};
use super::read::{EntryRun, Files};
use super::record;
use super::segment::{self, ActiveSegment, SealedSegment};
use super::shard_index::ShardIndex;
use crate::codec;
use crate::encryption::BytesByKey;
use crate::failpoint;

/// The bytes of old entries rewritten with each record, or the size of the record's changes if that is larger.
const REWRITE_BYTES: usize = 256 << 10;
/// The maximum runs of old entries rewritten with each record, because each costs a read.
const REWRITE_RUNS_MAX: usize = 32;
/// The approximate encoded size of a shard's pointers.
const POINTERS_BYTES: usize = 160;

/// The log's segment files and their index.
#[derive(Debug)]
pub(super) struct Disk {
    dir: Directory,
    /// `None` in memory, where no log is ever recovered.
    acknowledged: Option<Acknowledged>,
    files: Arc<Files>,
    active: ActiveSegment,
    /// The completed segments, oldest first.
    sealed: VecDeque<SealedSegment>,
    /// The total size of the completed segments.
    sealed_bytes: u64,
    /// The sequence number of the next record.
    sequence: u64,
    kept: BTreeMap<ShardId, ShardIndex>,
    live: SegmentUsage,
    buffer: Buffer,
    /// The shards with live entries in the segment that is being reclaimed.
    cleaning: Vec<ShardId>,
    /// Fsyncs of segments.
    #[cfg(test)]
    pub(super) syncs: Arc<std::sync::atomic::AtomicUsize>,
}

/// The log's state after recovery, or after initializing an empty directory.
pub(super) struct RecoveredLog {
    pub(super) dir: Directory,
    pub(super) acknowledged: Option<Acknowledged>,
    pub(super) active: ActiveSegment,
    pub(super) sealed: VecDeque<SealedSegment>,
    pub(super) sequence: u64,
    pub(super) kept: BTreeMap<ShardId, ShardIndex>,
    pub(super) live: SegmentUsage,
}

/// Entries that are being rewritten from the oldest segment.
struct RewrittenEntries {
    shard: ShardId,
    entries: Range<u64>,
    bytes: u64,
    operation: usize,
}

fn failed(path: &Path) -> impl Fn(io::Error) -> String + '_ {
    move |error| format!("{}: {error}", path.display())
}

impl Disk {
    pub(super) fn new(files: Arc<Files>, found: RecoveredLog) -> Self {
        let RecoveredLog { dir, acknowledged, active, sealed, sequence, kept, live } = found;
        Self {
            dir,
            acknowledged,
            files,
            active,
            sealed_bytes: sealed.iter().map(|sealed| sealed.bytes).sum(),
            sealed,
            sequence,
            kept,
            live,
            buffer: Buffer::default(),
            cleaning: Vec::new(),
            #[cfg(test)]
            syncs: Arc::default(),
        }
    }

    /// Durably writes `changes` in order, and returns the bytes written. After an error, the contents of the disk are
    /// unknown.
    pub(super) fn write(&mut self, changes: &[Change]) -> Result<usize, String> {
        let bytes = self.commit(changes, self.takes_too_much())?;
        let frees = |change: &Change| matches!(change.action, Action::Purge { .. } | Action::Destroy { .. });
        // A full memory node refuses writes, so no later write would reclaim the segments.
        if self.dir.is_in_memory() && changes.iter().any(frees) {
            self.reclaim()?;
        }
        Ok(bytes)
    }

    /// Rewrites old segments until they fit their space limit, or a pass over all of them frees nothing. One pass may
    /// not be enough, because each segment's entries become a record of at least one block.
    fn reclaim(&mut self) -> Result<(), String> {
        loop {
            let bytes_before = self.sealed_bytes;
            let end = self.active.segment.header.number;
            while self.takes_too_much() && self.sealed.front().is_some_and(|oldest| oldest.number < end) {
                self.commit(&[], true)?;
            }
            if self.sealed_bytes >= bytes_before {
                return Ok(());
            }
        }
    }

    /// Deletes the spares, and writes one record towards freeing mostly dead segments. Returns false if there are none.
    pub(super) fn shrink(&mut self) -> Result<bool, String> {
        let is_due = self.exceeds(SpaceLimit::LOW_DISK);
        if is_due {
            self.commit(&[], true)?;
        }
        let path = self.dir.path.clone();
        self.dir.delete_spares().map_err(failed(&path))?;
        Ok(is_due)
    }

    /// Writes one record towards having only segments under the active key. Returns false if there are no others.
    pub(super) fn reencrypt(&mut self) -> Result<bool, String> {
        let key = self.dir.active_key();
        if self.active.segment.header.key_id() == key && self.sealed.iter().all(|sealed| sealed.key == key) {
            return Ok(false);
        }
        self.commit(&[], true).map(|_| true)
    }

    /// Returns the size of the segments and spares under each storage key.
    pub(super) fn bytes_by_key(&self) -> BytesByKey {
        let mut bytes =
            BytesByKey::from([(self.active.segment.header.key_id(), self.active.end + self.dir.spare_bytes())]);
        for sealed in &self.sealed {
            *bytes.entry(sealed.key).or_default() += sealed.bytes;
        }
        bytes
    }

    /// Writes and syncs a record of `changes` and, with `reclaim`, of some entries of the oldest segment.
    fn commit(&mut self, changes: &[Change], reclaim: bool) -> Result<usize, String> {
        let kib: usize = changes.iter().map(|change| change.kib).sum();
        self.buffer.begin_record(kib << 10);
        // Rewritten entries come first, because they reflect the log before these changes.
        let moved = if reclaim { self.put_moved(kib << 10)? } else { Vec::new() };
        let mut operations = Vec::with_capacity(changes.len());
        for change in changes {
            operations.push(self.buffer.operations());
            record::put_action(self.buffer.out(), change.shard.shard, &change.action);
        }
        let bytes = self.buffer.blocks(self.active.segment.record_overhead());
        if bytes > record::BYTES_MAX {
            return Err(format!("a record of {bytes} bytes exceeds the size limit"));
        }
        if self.active.is_full(bytes, self.dir.sizes) || self.active.segment.header.key_id() != self.dir.active_key() {
            self.begin_segment()?;
        }
        let at = self.write_record()?;
        self.sync()?;
        failpoint!("log.synced");
        self.note()?;
        for RewrittenEntries { shard, entries, bytes, operation } in moved {
            if let Some(kept) = self.kept.get_mut(&shard) {
                kept.relocate(&entries, bytes, Location { operation, ..at }, &mut self.live);
            }
        }
        for (change, operation) in changes.iter().zip(operations) {
            self.update_index(change, Location { operation, ..at });
        }
        self.drop_dead()?;
        Ok(bytes)
    }

    /// Sequence of the last record, which is synced.
    pub(super) fn position(&self) -> u64 {
        self.sequence - 1
    }

    /// Syncs the `ACKNOWLEDGED` file.
    pub(super) fn sync_note(&mut self) -> Result<(), String> {
        failpoint!("log.note");
        let Some(acknowledged) = &mut self.acknowledged else { return Ok(()) };
        acknowledged.sync().map_err(failed(acknowledged.path()))
    }

    /// Rewrites and syncs the `ACKNOWLEDGED` file, which exercises the disk without using any space.
    pub(super) fn probe(&mut self) -> Result<(), String> {
        self.note()?;
        self.sync_note()
    }

    fn note(&mut self) -> Result<(), String> {
        let position = self.position();
        let Some(acknowledged) = &mut self.acknowledged else { return Ok(()) };
        acknowledged.note(position).map_err(failed(acknowledged.path()))
    }

    /// Writes the buffered record, and returns the location of its first operation.
    fn write_record(&mut self) -> Result<Location, String> {
        let at = Location { segment: self.active.segment.header.number, offset: self.active.end, operation: 0 };
        self.active
            .write(&mut self.buffer, self.sequence, self.dir.sizes)
            .map_err(failed(&self.active.segment.path))?;
        self.sequence += 1;
        Ok(at)
    }

    fn sync(&self) -> Result<(), String> {
        #[cfg(test)]
        self.syncs.fetch_add(1, std::sync::atomic::Ordering::AcqRel);
        self.active.sync().map_err(failed(&self.active.segment.path))
    }

    /// Starts the next segment with the pointers of all shards. The buffered record is preserved.
    fn begin_segment(&mut self) -> Result<(), String> {
        let waiting = std::mem::take(&mut self.buffer);
        let number = self.active.segment.header.number + 1;
        let begun = self.dir.begin(number, self.sequence, &mut self.buffer);
        let next = begun.map_err(failed(&segment::path(&self.dir.path, number)))?;
        failpoint!("log.segment");
        let full = std::mem::replace(&mut self.active, next);
        self.sealed.push_back(full.segment.sealed(full.end));
        self.sealed_bytes += full.end;
        self.buffer.begin_record(self.kept.len() * POINTERS_BYTES);
        for (shard, kept) in &self.kept {
            record::put_pointers(self.buffer.out(), *shard, &kept.pointers);
        }
        self.write_record()?;
        // Each record must be durable before the next is written.
        self.sync()?;
        // Sync the mark too. After a power loss, a segment with a corrupt header would otherwise look unused.
        self.note()?;
        self.sync_note()?;
        self.files.add(Arc::clone(&self.active.segment));
        self.buffer = waiting;
        Ok(())
    }

    /// Updates the index for a durable change.
    fn update_index(&mut self, Change { shard: log, action, .. }: &Change, at: Location) {
        let live = &mut self.live;
        if let Action::Destroy { .. } = action {
            if let Some(kept) = self.kept.remove(&log.shard) {
                kept.destroy(live);
            }
            return;
        }
        if let Action::Barrier { .. } = action {
            return;
        }
        let kept = self.kept.entry(log.shard).or_insert_with(|| ShardIndex::new(Arc::clone(&log.points)));
        match action {
            Action::Append { entries, .. } => {
                kept.append(entries.iter().map(|entry| (entry.log_id, codec::entry_bytes(entry))), at, live);
            }
            Action::Truncate { start, tail, .. } => kept.truncate(*start, *tail, live),
            Action::Purge { upto, .. } => kept.purge(*upto, live),
            Action::SaveVote { vote, .. } => kept.pointers.vote = Some(*vote),
            Action::SaveCommitted(committed) => kept.pointers.committed = *committed,
            Action::SaveOwner(owner) => kept.pointers.owner = Some(*owner),
            Action::Destroy { .. } | Action::Barrier { .. } => {}
        }
    }

    /// Recycles or deletes the oldest segments that have no live entries.
    fn drop_dead(&mut self) -> Result<(), String> {
        while let Some(oldest) = self.sealed.front().copied().filter(|oldest| self.live.is_dead(oldest.number)) {
            let number = oldest.number;
            self.sealed.pop_front();
            self.sealed_bytes -= oldest.bytes;
            failpoint!("log.recycle");
            self.live.forget(number);
            self.cleaning.clear();
            let has_readers = self.files.remove(number).is_none();
            self.dir.retire(oldest, has_readers).map_err(failed(&segment::path(&self.dir.path, number)))?;
        }
        Ok(())
    }

    /// Copies entries of the oldest segment into the record. `changed` is the size of the record's changes.
    fn put_moved(&mut self, changed: usize) -> Result<Vec<RewrittenEntries>, String> {
        let mut moved = Vec::new();
        let mut stretches = 0;
        let Some(oldest) = self.sealed.front().map(|oldest| oldest.number) else {
            return Ok(moved);
        };
        if self.cleaning.is_empty() {
            let holds = |(shard, kept): (&ShardId, &ShardIndex)| {
                kept.points.lock().iter().any(|point| point.at.segment == oldest).then_some(*shard)
            };
            self.cleaning = self.kept.iter().filter_map(holds).collect();
        }
        let bytes_max = REWRITE_BYTES.max(changed);
        let stretches_max = REWRITE_RUNS_MAX;
        while self.buffer.operations() < bytes_max && stretches < stretches_max {
            let Some(shard) = self.cleaning.last().copied() else { break };
            let done = moved
                .iter()
                .filter(|moved: &&RewrittenEntries| moved.shard == shard)
                .map(|moved| moved.entries.end)
                .max();
            let row = self.row_in(shard, oldest, done.unwrap_or(0), stretches_max - stretches)?;
            let (Some(first), Some(last)) = (row.first(), row.last()) else {
                self.cleaning.pop();
                continue;
            };
            let mut entries = Vec::<Bytes>::new();
            let mut bytes = 0;
            for stretch in &row {
                let read = stretch.read(|_, entry| {
                    bytes += entry.len() as u64;
                    entries.push(entry);
                    Ok(true)
                });
                read.map_err(|error| error.to_string())?;
            }
            stretches += row.len();
            moved.push(RewrittenEntries {
                shard,
                entries: first.entries.start..last.entries.end,
                bytes,
                operation: self.buffer.operations(),
            });
            record::put_moved(self.buffer.out(), shard, &entries);
        }
        Ok(moved)
    }

    fn takes_too_much(&self) -> bool {
        self.exceeds(self.dir.sizes.space)
    }

    fn exceeds(&self, space: SpaceLimit) -> bool {
        let Sizes { segment, .. } = self.dir.sizes;
        self.sealed_bytes > self.live.bytes() * space.amplification + segment * space.slack_segments
    }

    /// Returns a shard's first consecutive runs of entries in a segment, starting at index `from`.
    fn row_in(&self, shard: ShardId, number: u64, from: u64, most: usize) -> Result<Vec<EntryRun>, String> {
        let Some((kept, reader)) = self.kept.get(&shard).zip(self.files.reader(number)) else { return Ok(Vec::new()) };
        let reader = reader.map_err(failed(&segment::path(&self.dir.path, number)))?;
        let stretches = kept.points.lock().in_segment(number, from..kept.next(), most);
        let stretch = |(at, entries)| EntryRun { shard, reader: reader.clone(), at, entries };
        Ok(stretches.into_iter().map(stretch).collect())
    }
}

impl RecoveredLog {
    /// Durably creates an empty log in an empty directory.
    pub(super) fn begin(mut dir: Directory, mut acknowledged: Option<Acknowledged>, files: &Files) -> io::Result<Self> {
        let mut buffer = Buffer::default();
        let mut active = dir.begin(1, 1, &mut buffer)?;
        buffer.begin_record(0);
        active.write(&mut buffer, 1, dir.sizes)?;
        active.sync()?;
        if let Some(acknowledged) = &mut acknowledged {
            acknowledged.note(1)?;
            acknowledged.sync()?;
        }
        files.add(Arc::clone(&active.segment));
        let (sealed, kept, live) = Default::default();
        Ok(Self { dir, acknowledged, active, sealed, sequence: 2, kept, live })
    }
}
