//! Converts the edits of a command to rows.
//!
//! Not here: deciding the edits (`decide`); old versions (`history`).

use bytes::Bytes;
use kv_proto::ids::JournalId;
use kv_proto::timestamp::Timestamp;

use super::decide::{Edit, Extension, View as _};
use super::overlay::Overlay;
use crate::command::{LEASED, Lifetime};
use crate::data_engine::rows::VersionHeader;
use crate::data_engine::{
    Areas, ChunkValues, ChunkWrites, DataError, LatestRow, Revisions, RowHeader, RowValue, Table, TransactionRecord,
    keys, rows,
};

/// A command's storage prefixes and its position in the log.
pub(super) struct CommandLocation<'p> {
    pub(super) areas: &'p Areas,
    pub(super) journal: JournalId,
    pub(super) commit: Timestamp,
    /// The oldest timestamp that was readable before the command.
    pub(super) safepoint: Timestamp,
    pub(super) index: u64,
    pub(super) command_index: u32,
    /// In an etcd keyspace: the counters after the command.
    pub(super) revisions: Option<&'p Revisions>,
}

/// Converts the edits of one command to rows, and adds them to `changed`. Returns the size of the written values.
pub(super) fn put<'a>(
    changed: &mut ChunkWrites,
    values: &mut ChunkValues<'a>,
    at: &CommandLocation<'_>,
    commit: Timestamp,
    edits: Vec<Edit<'a>>,
    overlay: &mut Overlay<'a, '_>,
) -> Result<usize, DataError> {
    let mut written_bytes = 0;
    let mut keys_changed = Vec::new();
    let records = overlay.keeps_history();
    let mut note = |key: &[u8]| {
        if records {
            rows::write_changed_key(&mut keys_changed, key);
        }
    };
    for edit in edits {
        match edit {
            // `HistoryWriter` has copied the version.
            Edit::Keep { .. } => {}
            Edit::Put { key, value, ends, revisions } => {
                let stamp = VersionHeader { commit, ends, revisions };
                let make = |value: &[u8]| LatestRow::new(at.areas.of(key), key, stamp, value);
                let (row, value, value_bytes) = make_row(overlay, values, key, value, make)?;
                written_bytes += value_bytes;
                changed.latest.push(row);
                if let Some(expires) = ends.at() {
                    changed.first_expiry = Some(changed.first_expiry.map_or(expires, |first| first.min(expires)));
                    changed.last_expiry = changed.last_expiry.max(expires);
                }
                changed.note_leased(key, ends);
                overlay.record(key, Some((RowHeader { stamp, value_bytes }, value)));
                note(key);
            }
            Edit::Renew { key, value, stamp } => {
                let make = |value: &[u8]| LatestRow::renewed(at.areas.of(key), key, stamp, value);
                let (row, value, value_bytes) = make_row(overlay, values, key, value, make)?;
                written_bytes += value_bytes;
                changed.latest.push(row);
                changed.note_leased(key, stamp.ends);
                overlay.record(key, Some((RowHeader { stamp, value_bytes }, value)));
            }
            Edit::Delete { key } => {
                changed.latest.push(LatestRow::deleted(at.areas.of(key), key, commit));
                overlay.record(key, None);
                note(key);
            }
            Edit::Mark { key, expires } => {
                changed.once.push((Table::Meta, keys::meta_expiry(at.areas.of(key), expires, key), Some(Vec::new())));
            }
            Edit::Unmark { key, expires } => {
                if expires == LEASED {
                    changed.leased.push((Bytes::copy_from_slice(key), Lifetime::Never));
                }
                changed.once.push((Table::Meta, keys::meta_expiry(at.areas.of(key), expires, key), None));
            }
            Edit::SetAttached { key, lease, is_attached } => {
                let row = is_attached.then(Vec::new);
                changed.once.push((Table::Meta, keys::meta_attachment(at.areas.of(key), lease, key), row));
            }
            Edit::Settle { tag, outcome } => overlay.sessions_mut().settle(&tag, outcome),
            Edit::PinSnapshot { keep_ms, since, holder } => {
                let pins = overlay.pins_mut();
                let since = match since {
                    Some(Extension::IfPinned(since)) if pins.holds(since, commit) => Some(since),
                    Some(Extension::IfReadable(since)) if since >= at.safepoint => Some(since),
                    Some(Extension::IfPinned(_) | Extension::IfReadable(_)) | None => None,
                };
                pins.keep(since, commit, keep_ms, holder);
            }
            Edit::Unpin { only } => overlay.pins_mut().release(only),
            Edit::SetTransaction { id, txn_record } => {
                let row = txn_record.as_deref().map(TransactionRecord::encode);
                changed.once.push((Table::Meta, keys::meta_transaction(at.journal, id), row));
                overlay.transactions_mut().set(id, txn_record.map(|txn_record| *txn_record))?;
            }
        }
    }
    if !keys_changed.is_empty() {
        if let Some(revisions) = at.revisions {
            keys_changed = rows::with_journal_revision(revisions, &keys_changed);
        }
        let change = keys::change(at.journal, at.commit, at.index, at.command_index);
        changed.once.push((Table::Changes, change, Some(keys_changed)));
    }
    Ok(written_bytes)
}

/// Makes the row of a write, with an empty value if the chunk holds too many. Also returns the real value, relative to
/// the state before the chunk, and its size.
#[inline]
fn make_row<'a>(
    overlay: &Overlay<'a, '_>,
    values: &mut ChunkValues<'a>,
    key: &[u8],
    value: RowValue<'a>,
    make: impl Fn(&[u8]) -> LatestRow,
) -> Result<(LatestRow, RowValue<'a>, usize), DataError> {
    let value = if matches!(value, RowValue::Unchanged) { overlay.chunk_value(key) } else { value };
    let made = match value {
        RowValue::New(new) => Some((make(if values.is_full() { &[] } else { new }), new.len())),
        RowValue::Unchanged if values.is_full() => overlay.header(key)?.map(|old| (make(&[]), old.value_bytes)),
        RowValue::Unchanged => overlay.read_value(key, |_, old| (make(old), old.len()))?,
    };
    let (row, value_bytes) = made.ok_or_else(|| rows::damaged("rewritten key"))?;
    values.add(&row, value, value_bytes);
    Ok((row, value, value_bytes))
}
