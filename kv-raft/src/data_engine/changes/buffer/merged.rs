//! Carries buffered changes through a merge, so that a watcher of the source shard can resume at the target.
//!
//! The source's leader exports the changes of a piece's keys, and the entry that absorbs the piece brings them to every
//! replica of the target. They keep their positions, and are sorted in between the target's own changes:
//!
//! ```text
//! target:   [10 30]      [60]
//! carried:    20    40 50     70
//! result:   [10 20 30] [40 50] [60] [70]
//! ```
//!
//! Invariants: carried changes count against the same budget as others, and are evicted like them; each merged range
//! knows the position after which its changes are complete.
//!
//! Not here: the journal on disk, which a merge carries separately (`data_engine::piece`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use kv_proto::ids::ExtentId;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;

use super::{BufferState, BufferedChunk, CHANGE_OVERHEAD, ChangeBuffer};
use crate::admin_command::{CarriedChange, CarriedEffect, MergePiece, PieceChanges};
use crate::data_engine::keys::ID_BYTES;
use crate::data_engine::write_buffer::LatestRow;

/// Carried changes form chunks of about this size, because a buffer evicts whole chunks.
const CARRIED_CHUNK_BYTES: usize = 256 << 10;

/// The most spans of a piece that keep their own completeness. Their keys fit in the room that a piece leaves in a message.
const SPANS_MAX: usize = 64;

/// The extent in the rows of carried changes. A change buffer ignores it.
const NO_EXTENT: ExtentId = ExtentId(0);

type BufferedRow = (Timestamp, LatestRow);

fn key_of(row: &LatestRow) -> &[u8] {
    row.key().get(ID_BYTES..).unwrap_or_default()
}

/// Returns the memory that rows take in a buffer, which exceeds their size in a log entry.
fn memory_bytes(rows: &[BufferedRow]) -> usize {
    rows.iter().map(|(_, row)| row.bytes() + CHANGE_OVERHEAD).sum()
}

fn commands(rows: &[BufferedRow]) -> impl DoubleEndedIterator<Item = &[BufferedRow]> {
    rows.chunk_by(|(one, _), (next, _)| one == next)
}

/// Returns the ranges between ascending start keys. The last one ends at `end`.
fn spans(starts: &[Bytes], end: &Bytes) -> Vec<KeyRange> {
    let ends = starts.iter().skip(1).chain([end]);
    starts.iter().zip(ends).filter_map(|(start, end)| KeyRange::new(start.clone(), end.clone())).collect()
}

/// The keys that a merge step has moved into a shard, with their recent changes.
pub(crate) struct MergedChanges {
    keys: KeyRange,
    /// The source shard's last position.
    last: Timestamp,
    /// Spans of `keys`, each with the position after which `rows` holds all its changes.
    spans: Vec<(KeyRange, Timestamp)>,
    rows: Vec<BufferedRow>,
}

impl MergedChanges {
    /// Decodes the changes of a piece. Without any, only a watcher that has reached the source's end can resume.
    pub(crate) fn new(keys: KeyRange, piece: &MergePiece, carried: Option<&PieceChanges>) -> Self {
        let row = |CarriedChange { position, key, effect }: &CarriedChange| {
            let row = match effect {
                CarriedEffect::Written(row) => LatestRow::encoded(NO_EXTENT, key, row),
                CarriedEffect::Deleted(commit) => LatestRow::deleted(NO_EXTENT, key, Timestamp(*commit)),
            };
            (Timestamp(*position), row)
        };
        let last = Timestamp(piece.last_commit);
        let Some(PieceChanges { complete_after, changes }) = carried else { return Self::without_changes(keys, last) };
        let starts: Vec<Bytes> = complete_after.iter().map(|(start, _)| start.clone().into()).collect();
        let positions = complete_after.iter().map(|(_, position)| last.min(Timestamp(*position)));
        let spans = spans(&starts, keys.end()).into_iter().zip(positions).collect();
        Self { keys, last, spans, rows: changes.iter().map(row).collect() }
    }

    fn without_changes(keys: KeyRange, last: Timestamp) -> Self {
        Self { spans: vec![(keys.clone(), last)], keys, last, rows: Vec::new() }
    }
}

/// A key range that a merge moved into this shard.
#[derive(Clone)]
pub(super) struct MergedRange {
    keys: KeyRange,
    /// The buffer holds all changes of the keys after this position.
    since: Timestamp,
    /// The positions of the carried changes, in ascending order.
    carried: Arc<[Timestamp]>,
    /// This shard's position at the merge. Its own changes of the keys are later.
    at: Timestamp,
}

impl MergedRange {
    /// Notes that the changes up to a position were evicted. Returns false once that includes this shard's own changes
    /// after the merge, so that the range needs no record any more.
    pub(super) fn forget_up_to(&mut self, position: Timestamp) -> bool {
        let evicted = self.carried.partition_point(|carried| *carried <= position);
        let newest_evicted = evicted.checked_sub(1).and_then(|index| self.carried.get(index));
        self.since = newest_evicted.map_or(self.since, |newest| self.since.max(*newest));
        position <= self.at
    }
}

impl BufferState {
    /// Returns the position after which the buffer holds all changes of `range`, or of all keys. It ignores the merges
    /// that a watcher at `position` has passed.
    pub(super) fn complete_after(&self, range: Option<&KeyRange>, position: Timestamp) -> Timestamp {
        let concerns = |taken: &&MergedRange| {
            taken.at > position && range.is_none_or(|range| taken.keys.intersection(range).is_some())
        };
        let mut taken: Vec<&MergedRange> = self.taken.iter().filter(concerns).collect();
        let Some(since) = taken.iter().map(|taken| taken.since).max() else { return self.since };
        taken.sort_by_key(|taken| taken.keys.start());
        // This shard's own evictions do not matter for keys that it did not hold at the time.
        let is_all_taken = range.is_some_and(|range| is_covered(range, &taken));
        if is_all_taken { since } else { since.max(self.since) }
    }

    /// Adds the keys of a merge step and their changes, after the buffer has reached the position of that step.
    pub(super) fn absorb(&mut self, mut merged: MergedChanges) {
        if self.space.overflows(memory_bytes(&merged.rows)) && !merged.rows.is_empty() {
            merged = MergedChanges::without_changes(merged.keys, merged.last);
        }
        if !merged.rows.is_empty() {
            self.chunks = interleave(std::mem::take(&mut self.chunks), &merged);
            let bytes = self.chunks.iter().map(BufferedChunk::charged_bytes).sum();
            self.space.used.fetch_add(bytes, Ordering::Relaxed);
            self.space.used.fetch_sub(std::mem::replace(&mut self.bytes, bytes), Ordering::Relaxed);
        }
        for (keys, since) in merged.spans {
            let own = merged.rows.iter().filter(|(_, row)| keys.contains(key_of(row)));
            let carried = own.map(|(position, _)| *position).collect();
            self.taken.push(MergedRange { keys, since, carried, at: self.reached });
        }
        self.shrink_to_budget();
    }

    /// Divides `keys` at the bounds of the merged ranges, and returns the position after which each span is complete.
    fn complete_spans(&self, keys: &KeyRange) -> Vec<(KeyRange, Timestamp)> {
        let bounds = self.taken.iter().flat_map(|taken| [taken.keys.start(), taken.keys.end()]);
        let mut starts: Vec<Bytes> = bounds.chain([keys.start()]).filter(|key| keys.contains(key)).cloned().collect();
        starts.sort();
        starts.dedup();
        starts.truncate(SPANS_MAX);
        let complete = |span| {
            let since = self.complete_after(Some(&span), Timestamp(0));
            (span, since)
        };
        spans(&starts, keys.end()).into_iter().map(complete).collect()
    }
}

/// Returns whether merged ranges, sorted by their start, leave no key of `range` out.
fn is_covered(range: &KeyRange, sorted: &[&MergedRange]) -> bool {
    let mut next = range.start();
    for MergedRange { keys, .. } in sorted {
        if keys.contains(next) {
            if keys.end().is_empty() || !range.contains(keys.end()) {
                return true;
            }
            next = keys.end();
        }
    }
    false
}

/// Returns a buffer's chunks with the carried changes in between, in the order of their positions.
fn interleave(own: VecDeque<BufferedChunk>, merged: &MergedChanges) -> VecDeque<BufferedChunk> {
    let mut chunks = VecDeque::with_capacity(own.len());
    let mut left = merged.rows.as_slice();
    for chunk in own {
        let first = chunk.rows.first().map_or(chunk.last, |(position, _)| *position);
        let (before, rest) = left.split_at(left.partition_point(|(position, _)| *position < first));
        let (within, rest) = rest.split_at(rest.partition_point(|(position, _)| *position <= chunk.last));
        left = rest;
        append_carried(&mut chunks, before, chunk.made);
        chunks.push_back(if within.is_empty() { chunk } else { with_carried(chunk, within, &merged.keys) });
    }
    append_carried(&mut chunks, left, Instant::now());
    chunks
}

/// Appends carried changes as chunks of whole commands.
fn append_carried(chunks: &mut VecDeque<BufferedChunk>, rows: &[BufferedRow], made: Instant) {
    let mut pending = Vec::new();
    let mut bytes = 0;
    let mut commands = commands(rows).peekable();
    while let Some(command) = commands.next() {
        pending.extend_from_slice(command);
        bytes += memory_bytes(command);
        if let Some((last, _)) = command.last().filter(|_| bytes >= CARRIED_CHUNK_BYTES || commands.peek().is_none()) {
            let chunk = BufferedChunk::new(*last, pending.drain(..).collect(), std::mem::take(&mut bytes), false);
            chunks.push_back(BufferedChunk { made, ..chunk });
        }
    }
}

/// Sorts carried changes into a chunk. They replace the chunk's changes of their keys, which remain from before a split.
fn with_carried(chunk: BufferedChunk, carried: &[BufferedRow], keys: &KeyRange) -> BufferedChunk {
    let (replaced, mut rows): (Vec<_>, Vec<_>) =
        chunk.rows.iter().cloned().partition(|(_, row)| keys.contains(key_of(row)));
    rows.extend_from_slice(carried);
    rows.sort_by_key(|(position, _)| *position);
    let added = memory_bytes(carried);
    let bytes = (chunk.bytes + added).saturating_sub(memory_bytes(&replaced));
    BufferedChunk { rows: rows.into(), bytes, carried_bytes: bytes.min(chunk.carried_bytes + added), ..chunk }
}

impl ChangeBuffer {
    /// Returns the newest changes of `keys` that fit into `bytes_max`. The replica is frozen, and changed no key after
    /// `last_change`.
    pub(crate) fn export(&self, keys: &KeyRange, last_change: Timestamp, bytes_max: usize) -> PieceChanges {
        let (spans, chunks) = match self.state.lock().as_ref() {
            Some(state) => (state.complete_spans(keys), state.chunks.clone()),
            None => (vec![(keys.clone(), last_change)], VecDeque::new()),
        };
        let mut omitted_up_to = spans.iter().map(|(_, since)| *since).fold(last_change, Timestamp::min);
        let mut changes = Vec::new();
        let mut bytes = 0;
        for command in chunks.iter().rev().flat_map(|chunk| commands(&chunk.rows).rev()) {
            let Some(&(position, _)) = command.first().filter(|(position, _)| *position > omitted_up_to) else { break };
            let own: Vec<BufferedRow> = command.iter().filter(|(_, row)| keys.contains(key_of(row))).cloned().collect();
            bytes += memory_bytes(&own);
            if bytes > bytes_max {
                omitted_up_to = position;
                break;
            }
            changes.extend(own.iter().rev().map(carried_change));
        }
        changes.reverse();
        let complete_after =
            |(span, since): (KeyRange, Timestamp)| (span.start().to_vec(), since.min(last_change).max(omitted_up_to).0);
        PieceChanges { complete_after: spans.into_iter().map(complete_after).collect(), changes }
    }
}

fn carried_change((position, row): &BufferedRow) -> CarriedChange {
    let effect = match row.row() {
        Some(version) => CarriedEffect::Written(version.to_vec()),
        None => CarriedEffect::Deleted(row.deleted_at().unwrap_or(*position).0),
    };
    CarriedChange { position: position.0, key: key_of(row).to_vec(), effect }
}

#[cfg(test)]
mod tests {
    use super::super::tests::watched;
    use super::super::{ChangeBufferBudget, ChunkChanges, Gap};
    use super::*;

    fn keys(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(start, end).unwrap()
    }

    fn deletions(key: &str, positions: impl IntoIterator<Item = u64>) -> Vec<BufferedRow> {
        let row = |position| (position, LatestRow::deleted(NO_EXTENT, key.as_bytes(), position));
        positions.into_iter().map(Timestamp).map(row).collect()
    }

    fn push(buffer: &Arc<ChangeBuffer>, rows: &[BufferedRow]) {
        let last = rows.last().unwrap().0;
        let chunk = BufferedChunk::new(last, rows.into(), memory_bytes(rows), false);
        buffer.push(ChunkChanges { chunk: Some(chunk), revisions: Vec::new() }, last);
    }

    fn absorb(buffer: &ChangeBuffer, keys: KeyRange, rows: Vec<BufferedRow>) {
        let mut state = buffer.state.lock();
        let state = state.as_mut().unwrap();
        let last = rows.last().map_or(Timestamp(1), |(position, _)| *position);
        state.reached = state.reached.max(last);
        state.absorb(MergedChanges { spans: vec![(keys.clone(), Timestamp(1))], keys, last, rows });
    }

    fn positions(buffer: &ChangeBuffer, after: u64, keys: &KeyRange) -> Result<Vec<u64>, Gap> {
        let changes = buffer.after(Timestamp(after), Some(keys), usize::MAX)?.changes;
        Ok(changes.iter().filter(|change| keys.contains(&change.key)).map(|change| change.position.0).collect())
    }

    #[test]
    fn an_eviction_is_a_gap_only_for_the_merged_ranges_that_lose_a_change() {
        let buffer = watched(&ChangeBufferBudget::new(1 << 20));
        push(&buffer, &deletions("a", [10, 30]));
        push(&buffer, &deletions("a", [60]));
        absorb(&buffer, keys("m", "p"), deletions("m", [20, 40, 50]));
        absorb(&buffer, keys("p", "t"), Vec::new());
        assert_eq!(positions(&buffer, 1, &keys("a", "t")), Ok(vec![10, 20, 30, 40, 50, 60]));

        buffer.forget_up_to(Timestamp(30));
        assert_eq!(positions(&buffer, 19, &keys("m", "t")), Err(Gap::Since(Timestamp(20))));
        assert_eq!(positions(&buffer, 20, &keys("m", "t")), Ok(vec![40, 50]));
        assert_eq!(positions(&buffer, 20, &keys("l", "t")), Err(Gap::Since(Timestamp(30))));
        assert_eq!(positions(&buffer, 20, &keys("m", "u")), Err(Gap::Since(Timestamp(30))));
        buffer.forget_up_to(Timestamp(60));
        assert_eq!(positions(&buffer, 1, &keys("p", "t")), Ok(vec![]));
        push(&buffer, &deletions("p", [70]));
        buffer.forget_up_to(Timestamp(70));
        assert_eq!(positions(&buffer, 1, &keys("p", "t")), Err(Gap::Since(Timestamp(70))));
    }

    #[test]
    fn carried_changes_stay_within_the_budget() {
        const BUDGET: usize = 1 << 20;
        for (count, is_newest_kept) in [(15_000, true), (30_000, false)] {
            let space = ChangeBufferBudget::new(BUDGET);
            let buffer = watched(&space);
            absorb(&buffer, keys("m", ""), deletions("m", 2..=count));
            assert!(space.used.load(Ordering::Relaxed) <= BUDGET);
            let Err(Gap::Since(since)) = positions(&buffer, 1, &keys("m", "")) else { panic!("all changes are kept") };
            assert_eq!(since.0 < count, is_newest_kept);
            assert_eq!(positions(&buffer, since.0, &keys("m", "")), Ok((since.0 + 1..=count).collect()));
            buffer.end();
            assert_eq!(space.used.load(Ordering::Relaxed), 0);
        }
    }

    #[test]
    fn an_export_keeps_the_newest_whole_commands_that_fit() {
        let buffer = watched(&ChangeBufferBudget::new(1 << 20));
        let command = |position| [deletions("m", [position]), deletions("n", [position])].concat();
        push(&buffer, &[command(10), command(20), deletions("z", [25]), command(30)].concat());
        let exported = buffer.export(&keys("m", "p"), Timestamp(30), memory_bytes(&command(0)) * 5 / 2);
        let changes: Vec<_> = exported.changes.iter().map(|change| (change.position, change.key[0])).collect();
        assert_eq!(changes, [(20, b'm'), (20, b'n'), (30, b'm'), (30, b'n')]);
        assert_eq!(exported.complete_after, [(b"m".to_vec(), 10)]);
    }

    #[test]
    fn carried_changes_survive_the_merge_of_a_shard_whose_own_changes_are_incomplete() {
        let space = ChangeBufferBudget::new(1 << 20);
        let middle = watched(&space);
        push(&middle, &deletions("h", [30]));
        middle.forget_up_to(Timestamp(30));
        absorb(&middle, keys("m", ""), deletions("m", [20, 40]));
        let exported = middle.export(&keys("h", ""), Timestamp(40), usize::MAX);

        let first = watched(&space);
        push(&first, &deletions("a", [50]));
        let piece = MergePiece { last_commit: 40, ..MergePiece::default() };
        first.state.lock().as_mut().unwrap().absorb(MergedChanges::new(keys("h", ""), &piece, Some(&exported)));
        assert_eq!(positions(&first, 1, &keys("m", "")), Ok(vec![20, 40]));
        assert_eq!(positions(&first, 1, &keys("h", "")), Err(Gap::Since(Timestamp(30))));
    }
}
