//! Reads the next piece of a shard merge: the first keys of the source shard, with their old versions, sessions and
//! changes.
//!
//! Invariants: a piece fits in one Raft log entry; all rows of a key are in the same piece.
//!
//! Not here: applying a piece to the target shard (`state_machine::merge`).

use std::sync::Arc;

use bytes::Bytes;
use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::levels::{MERGED_CHANGE_BUFFERS, MERGED_JOURNALS, SNAPSHOT_RELEASE};
use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::timestamp::Timestamp;
use rocksdb::Direction;

use super::error::DataError;
use super::journal::{JournalEntry, JournalReader};
use super::layout::parts::RowKind;
use super::replica_state::Progress;
use super::rows::{damaged, write_changed_key};
use super::store::{DbSnapshot, Store};
use super::{DataEngine, keys};
use crate::admin_command::{MergePiece, PieceJournal, PinHolder};

/// The largest piece that fits in a message to the target's leader and on to its followers.
const PIECE_BYTES_MAX: usize = MESSAGE_BYTES_MAX - (1 << 20);

/// The limit on latest versions in a piece, unless a single key is larger. The source shard is unavailable during the
/// copy.
const LATEST_BYTES: usize = 2 << 20;

/// The limit on old versions in a piece. Together with all sessions (at most 3 MiB), a piece fits in one message.
const HISTORY_BYTES: usize = 1 << 20;

/// The most changed keys that are read from the journal for one piece. The shard is frozen meanwhile, and every piece
/// reads them again.
const JOURNAL_KEYS_MAX: usize = 100_000;

/// An upper bound on the bytes that encoding adds to a journal entry: its timestamp and its length.
const JOURNAL_ENTRY_OVERHEAD: usize = 14;

/// Rows without their extent or journal prefix.
type Rows = Vec<(Vec<u8>, Vec<u8>)>;

/// The encoded key of an old version.
fn key_of(row: &[u8]) -> Option<Vec<u8>> {
    keys::decode_history(&RowKind::History.under(0, row)).map(|(key, _)| key)
}

struct Reader {
    store: Arc<Store>,
    pinned: DbSnapshot,
    progress: Arc<Progress>,
}

impl DataEngine {
    /// Describes the limits of a piece for an error message.
    pub(crate) fn piece_limits() -> String {
        format!("{} MiB of current data and {} MiB of old versions", LATEST_BYTES >> 20, HISTORY_BYTES >> 20)
    }

    /// Encodes the next [piece](Self::piece) with the optional parts that the feature level permits. Returns `None` if it
    /// does not fit in a log entry. Blocking.
    pub(crate) fn encoded_piece(
        &self,
        shard: ShardId,
        range_epoch: u64,
        together: usize,
    ) -> Result<Option<Bytes>, DataError> {
        let Some(piece) = self.piece(shard, range_epoch, together)? else { return Ok(None) };
        let mut bytes = Vec::from(piece.to_bytes());
        let Some(room) = PIECE_BYTES_MAX.checked_sub(bytes.len()) else { return Ok(None) };
        let level = self.level();
        if level >= MERGED_JOURNALS {
            bytes.extend_from_slice(&self.piece_journal(shard, &piece, room)?.to_bytes());
        }
        let replica_state = self.replica_state(shard)?;
        let progress = replica_state.progress();
        // The pins of a frozen shard do not change, so these are the holders of the piece's pins.
        let holders = progress.pins.holders();
        if level >= MERGED_CHANGE_BUFFERS || level >= SNAPSHOT_RELEASE && !holders.is_empty() {
            bytes.extend_from_slice(&PinHolder::list_to_bytes(&holders));
        }
        if level >= MERGED_CHANGE_BUFFERS {
            let keys = KeyRange::new(piece.start, piece.end).ok_or_else(|| damaged("key range"))?;
            let room = PIECE_BYTES_MAX.saturating_sub(bytes.len());
            bytes.extend_from_slice(&replica_state.change_buffer.export(&keys, progress.last_change, room).to_bytes());
        }
        Ok(Some(bytes.into()))
    }

    /// Reads the next piece of a frozen replica, for a target shard at `range_epoch`. Keys that share their first
    /// `together` bytes stay in one piece. Returns `None` if they do not fit. Blocking.
    pub(crate) fn piece(
        &self,
        shard: ShardId,
        range_epoch: u64,
        together: usize,
    ) -> Result<Option<MergePiece>, DataError> {
        let replica_state = self.replica_state(shard)?;
        let (pinned, progress, _held) = self.pin(&replica_state)?;
        let reader = Reader { store: Arc::clone(self.store()), pinned, progress };
        let progress = &reader.progress;
        let (mut latest, end) = reader.latest()?;
        let end = end.unwrap_or_else(|| progress.range.end().clone());
        let keys = KeyRange::new(progress.range.start().clone(), end.clone()).ok_or_else(|| damaged("key range"))?;
        let (history, cut) = reader.history(&keys)?;
        let end = cut.map_or(end, Bytes::from);
        let end = if together > 0 && end != *progress.range.end() { end.slice(..together.min(end.len())) } else { end };
        if end <= *progress.range.start() && !end.is_empty() {
            return Ok(None);
        }
        let is_taken = |key: &[u8]| end.is_empty() || *key < *end;
        latest.retain(|(key, _)| is_taken(key));
        let mut history = history;
        history.retain(|(row, _)| key_of(row).is_some_and(|key| is_taken(&key)));
        let sessions = reader.rows(RowKind::Sessions, &RowKind::Sessions.in_journal(progress), &mut |_, _| true)?;
        let session =
            |(key, row): (Vec<u8>, Vec<u8>)| Some((u128::from_be_bytes(key.as_slice().try_into().ok()?), row));
        let sessions: Option<Vec<_>> = sessions.into_iter().map(session).collect();
        // Watchers stop at the freeze, and the target accepts no position before the piece's last commit.
        let last_commit = progress.frozen_at.unwrap_or(progress.last_commit);
        Ok(Some(MergePiece {
            range_epoch,
            start: progress.range.start().to_vec(),
            end: end.to_vec(),
            latest,
            history,
            sessions: sessions.ok_or_else(|| damaged("session's key"))?,
            session_time: progress.session_clock.now().0,
            last_commit: last_commit.0,
            safepoint: progress.safepoint.min(last_commit).0,
            pins: progress.pins.rows().into_iter().map(|cut| (cut.at, cut.until)).collect(),
        }))
    }

    /// The newest journal entries of a piece's keys that fit into `bytes_max`. Blocking.
    pub(crate) fn piece_journal(
        &self,
        shard: ShardId,
        piece: &MergePiece,
        bytes_max: usize,
    ) -> Result<PieceJournal, DataError> {
        let replica_state = self.replica_state(shard)?;
        let (pinned, progress, _held) = self.pin(&replica_state)?;
        let range = KeyRange::new(piece.start.clone(), piece.end.clone()).ok_or_else(|| damaged("key range"))?;
        let last_commit = Timestamp(piece.last_commit);
        let mut complete_after = progress.joined_at.max(progress.safepoint);
        let snapshot = pinned.borrow_dependent();
        let mut journal = JournalReader::new(self.store(), snapshot, &progress, complete_after, Direction::Reverse)?;
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut keys_read = 0;
        while let Some(JournalEntry { position, keys }) = journal.next_entry()? {
            let mut row = Vec::new();
            keys.iter().filter(|key| range.contains(key)).for_each(|key| write_changed_key(&mut row, key));
            let is_carried = !row.is_empty() && position <= last_commit;
            if is_carried {
                bytes += row.len() + JOURNAL_ENTRY_OVERHEAD;
            }
            keys_read += keys.len();
            if bytes > bytes_max || keys_read > JOURNAL_KEYS_MAX {
                complete_after = position;
                break;
            }
            entries.extend(is_carried.then_some((position.0, row)));
        }
        Ok(PieceJournal { complete_after: complete_after.min(last_commit).0, entries })
    }
}

impl Reader {
    /// Returns the latest versions that fit, and the next key if there is one.
    fn latest(&self) -> Result<(Rows, Option<Bytes>), DataError> {
        let mut bytes = 0;
        let mut next = None;
        let mut rows = Vec::new();
        for stretch in RowKind::Latest.bounds(&self.progress) {
            let found = self.rows(RowKind::Latest, &stretch, &mut |key, row| {
                bytes += key.len() + row.len();
                let fits = next.is_none() && (bytes <= LATEST_BYTES || bytes == key.len() + row.len());
                if !fits && next.is_none() {
                    next = Some(Bytes::copy_from_slice(key));
                }
                fits
            })?;
            rows.extend(found);
            if next.is_some() {
                break;
            }
        }
        Ok((rows, next))
    }

    /// Returns the old versions of `keys` that fit, and the first key whose versions do not.
    fn history(&self, keys: &KeyRange) -> Result<(Rows, Option<Vec<u8>>), DataError> {
        let mut bytes = 0;
        let mut rows = Vec::new();
        for (extent, keys) in self.progress.areas.within(keys) {
            let mut beyond = None;
            let found = self.rows(RowKind::History, &keys::history_range(extent, &keys), &mut |key, row| {
                bytes += key.len() + row.len();
                if bytes > HISTORY_BYTES {
                    beyond = Some(key.to_vec());
                }
                beyond.is_none()
            })?;
            rows.extend(found);
            if let Some(beyond) = beyond {
                let first = key_of(&beyond).ok_or_else(|| damaged("old version's key"))?;
                rows.retain(|(row, _)| key_of(row).as_ref() != Some(&first));
                return Ok((rows, Some(first)));
            }
        }
        Ok((rows, None))
    }

    /// Returns the rows within the bounds until `takes` returns false.
    fn rows(
        &self,
        part: RowKind,
        (start, end): &(Vec<u8>, Vec<u8>),
        takes: &mut dyn FnMut(&[u8], &[u8]) -> bool,
    ) -> Result<Rows, DataError> {
        let mut found = self.store.scan_at(self.pinned.borrow_dependent(), part.table(), start, end.clone());
        let mut rows = Vec::new();
        while let Some((key, row)) = found.row()? {
            if part.counts(key, &self.progress) {
                if !takes(part.content(key), row) {
                    break;
                }
                rows.push((part.content(key).to_vec(), row.to_vec()));
            }
            found.advance();
        }
        Ok(rows)
    }
}
