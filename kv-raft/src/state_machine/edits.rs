//! Converts the edits of a command to rows.
//!
//! Not here: deciding the edits (`decide`); old versions (`history`).

use bytes::Bytes;
use kv_proto::ids::JournalId;
use kv_proto::timestamp::Timestamp;

use super::decide::{Edit, View as _};
use super::overlay::Overlay;
use crate::command::{LEASED, Lifetime};
use crate::data_engine::rows::VersionHeader;
use crate::data_engine::{Areas, ChunkWrites, DataError, LatestRow, Table, TransactionRecord, keys, rows};

/// A command's storage prefixes and its position in the log.
pub(super) struct CommandLocation<'p> {
    pub(super) areas: &'p Areas,
    pub(super) journal: JournalId,
    pub(super) commit: Timestamp,
    pub(super) index: u64,
    pub(super) command_index: u32,
    /// In an etcd keyspace: the revision after the command.
    pub(super) revision: Option<i64>,
}

/// Converts the edits of one command to rows, and adds them to `changed`. Returns the size of the written values.
pub(super) fn put<'a>(
    changed: &mut ChunkWrites,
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
                written_bytes += value.len();
                let stamp = VersionHeader { commit, ends, revisions };
                changed.latest.push(LatestRow::new(at.areas.of(key), key, stamp, &value));
                changed.first_expiry = changed.first_expiry.into_iter().chain(ends.at()).min();
                changed.note_leased(key, ends);
                overlay.record(key, || Some((stamp, value)));
                note(key);
            }
            Edit::Renew { key, value, stamp } => {
                written_bytes += value.len();
                changed.latest.push(LatestRow::renewed(at.areas.of(key), key, stamp, &value));
                changed.note_leased(key, stamp.ends);
                overlay.record(key, || Some((stamp, value)));
            }
            Edit::Delete { key } => {
                changed.latest.push(LatestRow::deleted(at.areas.of(key), key, commit));
                overlay.record(key, || None);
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
            Edit::PinSnapshot { keep_ms, since, holder } => overlay.pins_mut().keep(since, commit, keep_ms, holder),
            Edit::Unpin { only } => overlay.pins_mut().release(only),
            Edit::SetTransaction { id, txn_record } => {
                let row = txn_record.as_deref().map(TransactionRecord::encode);
                changed.once.push((Table::Meta, keys::meta_transaction(at.journal, id), row));
                overlay.transactions_mut().set(id, txn_record.map(|txn_record| *txn_record))?;
            }
        }
    }
    if !keys_changed.is_empty() {
        if let Some(revision) = at.revision {
            keys_changed = rows::with_journal_revision(revision, &keys_changed);
        }
        let change = keys::change(at.journal, at.commit, at.index, at.command_index);
        changed.once.push((Table::Changes, change, Some(keys_changed)));
    }
    Ok(written_bytes)
}
