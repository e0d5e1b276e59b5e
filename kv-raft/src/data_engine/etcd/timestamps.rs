//! Converts between revisions and commit timestamps by searching the journal.
//!
//! Each journal row holds the revision after its command. A command that changes only hidden keys repeats the previous
//! revision, and so do the slices of a large deletion. The commit of a revision is therefore its first row.

use kv_proto::timestamp::Timestamp;
use rocksdb::{DBRawIterator, ReadOptions, Snapshot};

use crate::command::EtcdOperation;
use crate::data_engine::error::DataError;
use crate::data_engine::options::Table;
use crate::data_engine::read::ReadView;
use crate::data_engine::{keys, rows};

/// One row of the journal.
pub(super) struct JournalRow<'r> {
    pub(super) commit: Timestamp,
    pub(super) revision: i64,
    /// The total of replaced bytes after the command, if counting had begun.
    pub(super) replaced_bytes: Option<i64>,
    /// The input for [`rows::read_changed_keys`].
    pub(super) keys: &'r [u8],
}

/// A position among the journal rows from the view's safepoint to its last commit. All calls block.
pub(super) struct JournalCursor<'s> {
    view: &'s ReadView,
    rows: DBRawIterator<'s>,
}

impl<'s> JournalCursor<'s> {
    pub(super) fn new(view: &'s ReadView, snapshot: &'s Snapshot<'_>) -> Self {
        let journal = view.progress().journal.id();
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(keys::changes_from(journal, view.safepoint()));
        options.set_iterate_upper_bound(keys::changes_from(journal, view.last_commit().next()));
        Self { view, rows: snapshot.raw_iterator_cf_opt(view.store().table(Table::Changes), options) }
    }

    /// Returns the current row, or `None` at the end.
    pub(super) fn row(&self) -> Result<Option<JournalRow<'_>>, DataError> {
        let Some((key, row)) = self.rows.item() else {
            return self.view.store().checked(self.rows.status()).map(|()| None);
        };
        let found = keys::change_commit(key).zip(rows::read_journal_revision(row));
        let (commit, (revision, replaced_bytes, keys)) =
            found.ok_or_else(|| rows::damaged("revision in the journal"))?;
        Ok(Some(JournalRow { commit, revision, replaced_bytes, keys }))
    }

    pub(super) fn advance(&mut self) {
        self.rows.next();
    }

    /// Moves to the first row at or after a timestamp.
    pub(super) fn seek(&mut self, commit: Timestamp) {
        self.rows.seek(self.bound(commit));
    }

    fn bound(&self, commit: Timestamp) -> Vec<u8> {
        keys::changes_from(self.view.progress().journal.id(), commit)
    }

    /// Moves to the first row of this or a later revision, and returns its commit timestamp.
    pub(super) fn seek_revision(&mut self, revision: i64) -> Result<Option<Timestamp>, DataError> {
        self.seek_first(|row| row.revision >= revision)
    }

    /// Moves to the first row that is reached, and returns its commit timestamp. All later rows must be reached too.
    pub(super) fn seek_first(
        &mut self,
        is_reached: impl Fn(&JournalRow<'_>) -> bool,
    ) -> Result<Option<Timestamp>, DataError> {
        // Rows before `low` are not reached, and rows from `high` on are.
        let mut low = self.view.safepoint();
        let mut high = self.view.last_commit().next();
        loop {
            self.seek(low);
            match self.row()? {
                Some(row) if !is_reached(&row) => low = row.commit.next(),
                row => return Ok(row.map(|row| row.commit)),
            }
            let middle = Timestamp(low.0.midpoint(high.0));
            self.seek(middle);
            match self.row()? {
                Some(row) if !is_reached(&row) => low = row.commit.next(),
                Some(_) | None => {
                    // Skip the time without commits, or each further step could read the same large row.
                    self.rows.seek_for_prev(self.bound(middle));
                    match self.row()? {
                        Some(row) if is_reached(&row) => high = row.commit,
                        Some(_) | None => low = middle,
                    }
                }
            }
        }
    }
}

impl ReadView {
    /// Returns the operation that releases the last revision before `until`, unless that is done. Blocking.
    pub(crate) fn revision_to_release(&self, until: Timestamp) -> Result<Option<EtcdOperation<'static>>, DataError> {
        let Some(revisions) = self.progress().revisions else { return Ok(None) };
        let snapshot = self.snapshot()?;
        let mut journal = JournalCursor::new(self, &snapshot);
        journal.rows.seek_for_prev(journal.bound(until));
        let last = journal.row()?.map(|row| row.revision);
        let Some(revision) = last.filter(|last| *last > revisions.released) else { return Ok(None) };
        Ok(journal.seek_revision(revision)?.map(|commit| EtcdOperation::Release { revision, commit }))
    }
}
