//! Recovers the Raft log at startup, and fails unless every acknowledged write is intact.
//!
//! All segments are replayed, oldest first, before anything is written, so a failure leaves the directory unchanged.
//!
//! | damage | detected by |
//! |---|---|
//! | a corrupt record before a valid one | the checksums of both |
//! | a lost, truncated or corrupt end of the last segment | the sequence number in `ACKNOWLEDGED` |
//! | a missing segment | gaps in segment numbers, sequence numbers or entries |
//! | a corrupt entry, vote or pointer | the checksums of the record and the entry |
//! | a missing entry, or a shard's log that lost its end | gaps in indexes, and the checkpoint that starts each segment |
//! | a wrong storage key, or an altered encrypted record | a valid checksum with an invalid authentication tag |
//!
//! Two cases are not detected: a corrupt last record after a power loss under load (see `acknowledged`), and the loss
//! of the oldest segment when it has no live entries.
//!
//! Invariants: nothing is written until everything is verified; recovered entries are synced to disk before they are
//! used.
//!
//! Not here: repairing a damaged directory, which is the operator's decision (docs/troubleshooting.md).

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kv_proto::ids::ShardId;
use parking_lot::Mutex;

use super::acknowledged::Acknowledged;
use super::buffer::Buffer;
use super::cipher::{Cipher, KeySource};
use super::directory::Directory;
use super::disk::RecoveredLog;
use super::entry_index::{EntryIndex, Location, SegmentUsage};
use super::error::OpenError;
use super::options::Sizes;
use super::read::Files;
use super::record::{self, BLOCK_BYTES, Entries, FirstBlock, Operation, Record};
use super::segment::{self, ActiveSegment, Segment};
use super::shard::State;
use super::shard_index::ShardIndex;
use crate::codec;
use crate::encryption::StorageKeys;
use crate::failpoint;
use crate::storage::Storage;
use crate::types::LogId;

/// No log reaches this segment number, record sequence or index. Refusing higher ones prevents overflows.
const COUNTER_MAX: u64 = u64::MAX / 2;

/// A replayed segment.
struct ReplayedSegment {
    segment: Segment,
    /// The offset of the first record that may be unacknowledged, or 0 if that applies to the whole segment.
    unsure: u64,
    end: u64,
}

/// The state that replaying the records builds.
#[derive(Default)]
struct Replay {
    keys: StorageKeys,
    kept: BTreeMap<ShardId, ShardIndex>,
    live: SegmentUsage,
    /// The last record's sequence number, or `None` before the first segment.
    sequence: Option<u64>,
    segments: Vec<ReplayedSegment>,
    /// The newest file, if its initialization was interrupted.
    unbegun: Option<PathBuf>,
}

/// Each shard's log state and entry index.
pub(super) type Shards = BTreeMap<ShardId, (State, Arc<Mutex<EntryIndex>>)>;

/// Opens and verifies a log directory. Returns the writer's state and the shards.
pub(super) fn open(
    storage: &Storage,
    dir: &Path,
    sizes: Sizes,
    files: &Files,
) -> Result<(RecoveredLog, Shards), OpenError> {
    let Storage::Disk(keys) = storage else {
        let empty = RecoveredLog::begin(Directory::new(Storage::Memory, dir, sizes.for_memory()), None, files);
        return Ok((empty.map_err(OpenError::io(dir))?, Shards::new()));
    };
    std::fs::create_dir_all(dir).map_err(OpenError::io(dir))?;
    let acknowledged = Acknowledged::open(dir)?;
    let replay = Replay::of(keys, dir, acknowledged.sequence())?;
    let shards =
        replay.kept.iter().map(|(shard, kept)| (*shard, (State::found(kept), Arc::clone(&kept.points)))).collect();
    let sizes = sizes.for_dir(dir);
    tracing::debug!(direct = sizes.direct, "selected the log's I/O mode");
    failpoint!("log.open");
    let found = replay.resume(dir, acknowledged, sizes, files)?;
    failpoint!("log.opened");
    Ok((found, shards))
}

impl Replay {
    fn of(keys: &StorageKeys, dir: &Path, acknowledged: u64) -> Result<Self, OpenError> {
        let mut replay = Self { keys: keys.clone(), ..Self::default() };
        let listed = segment::segments(dir).map_err(OpenError::io(dir))?;
        let newest = listed.last().map(|(number, _)| *number);
        for (number, path) in &listed {
            replay.segment(path, *number, newest == Some(*number), acknowledged)?;
        }
        let last = replay.sequence.unwrap_or(0);
        if last < acknowledged {
            let file = listed.last().map_or(dir, |(_, path)| path);
            let what = format!("the log ends at record {last}, but records through {acknowledged} were acknowledged");
            return Err(OpenError::damaged(file, what));
        }
        for (shard, kept) in &replay.kept {
            if let Some(index) = kept.missing() {
                return Err(OpenError::damaged(dir, format!("entry {index} of shard {shard} is not in any segment")));
            }
        }
        Ok(replay)
    }

    fn segment(&mut self, path: &Path, number: u64, is_newest: bool, acknowledged: u64) -> Result<(), OpenError> {
        let damaged = |what: String| OpenError::damaged(path, what);
        let bytes = Bytes::from(std::fs::read(path).map_err(OpenError::io(path))?);
        let header = match FirstBlock::of(&bytes) {
            FirstBlock::Header(header) if header.number == number => header,
            FirstBlock::Format(found) => {
                return Err(OpenError::Format { dir: path.to_owned(), found });
            }
            FirstBlock::Header(_) | FirstBlock::Damaged if is_newest => {
                self.unbegun = Some(path.to_owned());
                return Ok(());
            }
            FirstBlock::Header(_) | FirstBlock::Damaged => return Err(damaged("its header is damaged".to_owned())),
        };
        if header.number.max(header.first) > COUNTER_MAX {
            return Err(damaged("its number or its first sequence is out of range".to_owned()));
        }
        let last = self.segments.last().map(|last| last.segment.header.number);
        if let Some(last) = last.filter(|last| last + 1 != number) {
            return Err(OpenError::damaged(
                &segment::path(path.parent().unwrap_or(path), last + 1),
                "the segment is missing",
            ));
        }
        let expected = self.sequence.map_or(header.first, |sequence| sequence + 1);
        if header.first != expected {
            return Err(damaged(format!(
                "its first record is {}, but those before it end at {}",
                header.first,
                expected - 1
            )));
        }
        let cipher = header.key.map(|source| self.cipher(source, path)).transpose()?;
        let segment = Segment::new(path.to_owned(), header, cipher);
        let mut at = BLOCK_BYTES;
        let mut next = header.first;
        let mut unsure = 0;
        while let Some(record) =
            Record::parse(&bytes.slice(at.min(bytes.len())..), header.salt).filter(|record| record.sequence == next)
        {
            let point = Location { segment: number, offset: at as u64, operation: 0 };
            let length = record.bytes();
            let operations = segment.operations(record).ok_or_else(|| match header.key_id() {
                Some(key) if next == header.first => OpenError::WrongKey { file: path.to_owned(), key },
                _ => damaged(format!("the record at byte {at} fails authentication")),
            })?;
            self.record(operations, point, next == header.first)
                .map_err(|what| damaged(format!("the record at byte {at}: {what}")))?;
            // This may pass the end of the file if the last block's padding is missing.
            at += length;
            if next <= acknowledged {
                unsure = at;
            }
            next += 1;
        }
        if record::continues(&bytes.slice(at.min(bytes.len())..), next, header.salt) {
            return Err(damaged(format!("the record at byte {at} is damaged, but later records are intact")));
        }
        if next == header.first {
            if !is_newest {
                return Err(damaged("it contains no valid record".to_owned()));
            }
            self.unbegun = Some(path.to_owned());
            return Ok(());
        }
        self.sequence = Some(next - 1);
        let unsure = unsure as u64;
        let end = at as u64;
        self.segments.push(ReplayedSegment { segment, unsure, end });
        Ok(())
    }

    fn cipher(&self, KeySource { id, salt }: KeySource, path: &Path) -> Result<Cipher, OpenError> {
        let key = self.keys.derive(id, &salt).map_err(|_| OpenError::MissingKey { file: path.to_owned(), key: id })?;
        Cipher::new(&key).map_err(OpenError::io(path))
    }

    fn record(&mut self, mut operations: Bytes, at: Location, is_first: bool) -> Result<(), String> {
        let all = operations.len();
        let mut pointers = BTreeMap::new();
        loop {
            let at = Location { operation: all - operations.len(), ..at };
            let next = record::next_operation(&mut operations).map_err(|error| error.to_string())?;
            let Some((shard, operation)) = next else { break };
            if let Operation::Pointers(of) = operation {
                [of.purged, of.last].into_iter().flatten().try_for_each(check_index)?;
                pointers.insert(shard, of);
            } else {
                self.operation(shard, operation, at).map_err(|what| format!("shard {shard}: {what}"))?;
            }
        }
        if !is_first {
            return if pointers.is_empty() {
                Ok(())
            } else {
                Err("unexpected checkpoint in the middle of a segment".to_owned())
            };
        }
        if self.segments.is_empty() {
            self.kept = pointers.into_iter().map(|(shard, of)| (shard, ShardIndex::begin(of))).collect();
            return Ok(());
        }
        if self.kept.iter().map(|(shard, kept)| (*shard, kept.pointers)).eq(pointers) {
            return Ok(());
        }
        Err("its checkpoint does not match the preceding records".to_owned())
    }

    fn operation(&mut self, shard: ShardId, operation: Operation, at: Location) -> Result<(), String> {
        let live = &mut self.live;
        let kept = self.kept.entry(shard).or_default();
        match operation {
            Operation::Append(entries) => {
                let entries = verified(entries)?;
                let next = entries.first().map_or(kept.next(), |(first, _)| first.index);
                if next != kept.next() {
                    return Err(format!("the log continues with entry {next}, expected {}", kept.next()));
                }
                kept.append(entries.into_iter(), at, live);
            }
            Operation::Move(entries) => {
                let entries = verified(entries)?;
                let (Some((first, _)), Some((last, _))) = (entries.first(), entries.last()) else { return Ok(()) };
                let range = first.index..last.index + 1;
                if range.start < kept.first() || range.end > kept.next() {
                    return Err(format!("the rewritten entries {range:?} are not in the log"));
                }
                kept.relocate(&range, entries.iter().map(|(_, bytes)| *bytes as u64).sum(), at, live);
            }
            Operation::Truncate { start, tail } => {
                if start > kept.next() || start < kept.first() {
                    return Err(format!("the log is truncated at {start}, but ends at {}", kept.next()));
                }
                tail.map_or(Ok(()), check_index)?;
                kept.truncate(start, tail, live);
            }
            Operation::Purge(upto) => {
                check_index(upto)?;
                kept.purge(upto, live);
            }
            Operation::Vote(vote) => kept.pointers.vote = Some(vote),
            Operation::Committed(committed) => kept.pointers.committed = committed,
            Operation::Owner(owner) => kept.pointers.owner = Some(owner),
            Operation::Destroy => {
                kept.destroy(live);
                self.kept.remove(&shard);
            }
            Operation::Pointers(_) => {}
        }
        Ok(())
    }

    /// Syncs the recovered log and prepares to append at its end.
    fn resume(
        self,
        dir: &Path,
        mut acknowledged: Acknowledged,
        sizes: Sizes,
        files: &Files,
    ) -> Result<RecoveredLog, OpenError> {
        if let Some(path) = &self.unbegun {
            std::fs::remove_file(path).map_err(OpenError::io(path))?;
        }
        let mut directory = Directory::new(Storage::Disk(self.keys), dir, sizes);
        let newest_key = self.segments.last().and_then(|newest| newest.segment.header.key_id());
        directory.recover_spares(newest_key).map_err(OpenError::io(dir))?;
        let Some(sequence) = self.sequence else {
            return RecoveredLog::begin(directory, Some(acknowledged), files).map_err(OpenError::io(dir));
        };
        let mut sealed = VecDeque::new();
        let mut active = None;
        for ReplayedSegment { segment, unsure, end } in self.segments {
            let segment = Arc::new(segment);
            files.add(Arc::clone(&segment));
            sealed.push_back(segment.sealed(end));
            active = Some((segment, unsure, end));
        }
        sealed.pop_back();
        let (segment, unsure, end) = active.ok_or_else(|| OpenError::damaged(dir, "a sequence without a segment"))?;
        let path = segment.path.clone();
        let active = ActiveSegment::resume(segment, unsure, end, sizes, &mut Buffer::default());
        let active = active.map_err(OpenError::io(&path))?;
        segment::sync_dir(dir).map_err(OpenError::io(dir))?;
        let noted = acknowledged.note(sequence).and_then(|()| acknowledged.sync());
        noted.map_err(OpenError::io(acknowledged.path()))?;
        Ok(RecoveredLog {
            dir: directory,
            acknowledged: Some(acknowledged),
            active,
            sealed,
            sequence: sequence + 1,
            kept: self.kept,
            live: self.live,
        })
    }
}

/// Verifies that the entries are intact and consecutive. Returns their log ids and sizes.
fn verified(entries: Entries) -> Result<Vec<(LogId, usize)>, String> {
    let mut found: Vec<(LogId, usize)> = Vec::new();
    for entry in entries {
        let entry = entry.map_err(|error| error.to_string())?;
        let bytes = entry.len();
        let log_id = codec::decode_entry(entry).map_err(|error| format!("after {:?}: {error}", found.last()))?.log_id;
        if let Some((last, _)) = found.last().filter(|(last, _)| last.index + 1 != log_id.index) {
            return Err(format!("entry {} follows entry {}", log_id.index, last.index));
        }
        check_index(log_id)?;
        found.push((log_id, bytes));
    }
    Ok(found)
}

fn check_index(LogId { index, .. }: LogId) -> Result<(), String> {
    if index > COUNTER_MAX { Err(format!("index {index} is out of range")) } else { Ok(()) }
}
