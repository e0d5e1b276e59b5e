//! Reads one page of events: recent ones from the change buffer, and older ones from the journal.
//!
//! Invariants: both sources list the visible keys of a revision once each, in the order of their operations, so an
//! offset is valid in either and on any replica; a page has no gap, and ends by the view's revision.
//!
//! Not here: distributing events to watches (kv-etcd).

use bytes::Bytes;
use kv_proto::etcd::Selection;
use kv_proto::pb::etcd::mvccpb::event::EventType;
use kv_proto::pb::etcd::mvccpb::{Event, KeyValue};
use kv_proto::pb::etcd::shard::{EventPosition, Events, EventsRequest, Refusal};
use kv_proto::timestamp::Timestamp;
use prost::Message as _;
use rocksdb::Snapshot;

use super::shard::{CallError, EtcdShard};
use super::timestamps::{JournalCursor, JournalRow};
use crate::command::Versioned;
use crate::data_engine::changes::buffer::Change;
use crate::data_engine::changes::deletions::DeletionCursor;
use crate::data_engine::read::ReadView;
use crate::data_engine::rows::{read_changed_keys, read_version, to_versioned};
use crate::data_engine::{DataError, Table, keys};

/// A page ends once its events reach this size. Each page of a large revision reads its whole journal row.
const PAGE_BYTES: usize = 1 << 20;

/// A page ends after this many selected changes or journal rows.
const SELECTED_CHANGES_MAX: usize = 8192;

/// Passing this many keys that are not selected costs about as much as one selected change.
const PASSED_KEYS_PER_CHANGE: usize = 16;

/// The bits of an offset that count within a journal row. The others count the slices of a large deletion.
const ROW_OFFSET_BITS: u32 = 32;

/// The most revisions that a page takes from the change buffer, under its lock.
const BUFFERED_REVISIONS_MAX: usize = 1024;

/// The changes of one revision, as the change buffer keeps them.
pub(crate) struct RevisionChanges {
    pub(crate) revision: i64,
    pub(crate) commit: Timestamp,
    /// Each change with the version that it replaced.
    pub(crate) changes: Vec<(Change, Option<Versioned>)>,
}

impl RevisionChanges {
    /// Returns the memory that a change needs in addition to its new row, which the buffer already holds.
    pub(crate) fn change_bytes(previous: Option<&Versioned>) -> usize {
        size_of::<(Change, Option<Versioned>)>() + previous.map_or(0, |previous| previous.value.len())
    }
}

/// A page being filled.
struct PageBuilder<'a> {
    shard: &'a EtcdShard,
    request: &'a EventsRequest,
    events: Vec<Event>,
    next: EventPosition,
    bytes: usize,
    /// The work so far, in passed keys.
    scanned: usize,
}

impl<'a> PageBuilder<'a> {
    fn new(shard: &'a EtcdShard, request: &'a EventsRequest) -> Result<Self, Refusal> {
        let next = request.start.unwrap_or_default();
        if next.revision < shard.revisions.oldest(request.is_continuation) {
            return Err(Refusal::Compacted);
        }
        Ok(Self { shard, request, events: Vec::new(), next, bytes: 0, scanned: 0 })
    }

    fn is_full(&self) -> bool {
        self.bytes >= PAGE_BYTES || self.scanned >= SELECTED_CHANGES_MAX * PASSED_KEYS_PER_CHANGE
    }

    /// Moves to the start of a revision, unless the page is there or further.
    fn advance_to(&mut self, revision: i64) {
        if revision > self.next.revision {
            self.next = EventPosition { revision, offset: 0, commit: 0 };
        }
    }

    fn offset(&self) -> usize {
        usize::try_from(self.next.offset).unwrap_or(usize::MAX)
    }

    /// Returns the number of the revision's journal rows that the page has passed.
    fn slice(&self) -> u64 {
        self.next.offset >> ROW_OFFSET_BITS
    }

    /// Moves past the change of an encoded key, and returns whether the request selects it.
    fn visit(&mut self, key: &[u8]) -> bool {
        self.next.offset += 1;
        let is_selected = Selection::new(&self.request.key, &self.request.range_end).contains(self.shard.decode(key));
        self.scanned += if is_selected { PASSED_KEYS_PER_CHANGE } else { 1 };
        is_selected
    }

    /// Returns whether events of the current revision get `prev_kv`, which belongs to the revision before.
    fn has_previous(&self) -> bool {
        self.request.prev_kv && self.next.revision > self.shard.revisions.oldest(self.request.is_continuation)
    }

    fn add(&mut self, key: &Bytes, version: Option<Versioned>, previous: Option<Versioned>) {
        let key = key.slice_ref(self.shard.decode(key));
        let prev_kv = previous.map(|previous| self.shard.key_value(key.clone(), previous));
        let (kind, kv) = match version {
            Some(version) => (EventType::Put, self.shard.key_value(key, version)),
            None => (EventType::Delete, KeyValue { key, mod_revision: self.next.revision, ..KeyValue::default() }),
        };
        let event = Event { r#type: kind.into(), kv: Some(kv), prev_kv };
        self.bytes += event.encoded_len();
        self.events.push(event);
    }

    fn finish(self) -> Events {
        Events { events: self.events, next: Some(self.next) }
    }
}

impl ReadView {
    /// Reads a page from the change buffer. Returns `None` if that lacks the first revision.
    pub(crate) fn buffered_events(
        &self,
        shard: &EtcdShard,
        request: &EventsRequest,
    ) -> Result<Option<Events>, Refusal> {
        let mut page = PageBuilder::new(shard, request)?;
        let wanted = page.next.revision..=shard.revisions.current;
        if wanted.is_empty() {
            return Ok(Some(page.finish()));
        }
        let buffered = self.replica_state().change_buffer.revisions(wanted, BUFFERED_REVISIONS_MAX);
        for found in &buffered {
            for (change, previous) in found.changes.iter().skip(page.offset()) {
                if page.is_full() {
                    return Ok(Some(page.finish()));
                }
                if page.visit(&change.key) {
                    let previous = previous.as_ref().filter(|_| page.has_previous()).cloned();
                    page.add(&change.key, change.version.clone(), previous);
                }
            }
            page.advance_to(found.revision + 1);
        }
        Ok((!buffered.is_empty()).then(|| page.finish()))
    }

    /// Reads a page from the journal. Blocking.
    pub(crate) fn stored_events(&self, shard: &EtcdShard, request: &EventsRequest) -> Result<Events, CallError> {
        let mut page = PageBuilder::new(shard, request)?;
        let oldest_read = page.next.revision - i64::from(page.has_previous());
        self.fill_from_journal(&mut page)?;
        self.check_still_stored(oldest_read)?;
        Ok(page.finish())
    }

    fn fill_from_journal(&self, page: &mut PageBuilder<'_>) -> Result<(), CallError> {
        let shard = page.shard;
        let snapshot = self.snapshot()?;
        let mut journal = JournalCursor::new(self, &snapshot);
        let mut deletions = DeletionCursor::new(self, &snapshot);
        let first_slice = page.slice();
        journal.seek(Timestamp(page.next.commit.saturating_add(first_slice)));
        if page.next.commit == 0 || journal.row()?.is_none_or(|row| row.revision != page.next.revision) {
            let commit = journal.seek_revision(page.next.revision)?;
            commit.into_iter().for_each(|commit| journal.seek(Timestamp(commit.0.saturating_add(first_slice))));
        }
        while let Some(JournalRow { commit: position, revision, keys, .. }) = journal.row()? {
            self.check_cancelled()?;
            page.advance_to(revision);
            let commit = Timestamp(position.0.saturating_sub(page.slice()));
            page.next.commit = commit.0;
            let passed = page.offset() & ((1 << ROW_OFFSET_BITS) - 1);
            let mut follows_deletion = false;
            for key in read_changed_keys(keys)?.into_iter().filter(|key| shard.is_visible(key)).skip(passed) {
                if page.is_full() {
                    return Ok(());
                }
                if page.visit(key) {
                    // The slices of a large deletion have no puts.
                    let is_deleted =
                        page.slice() > 0 || follows_deletion && deletions.is_deleted(key, commit, commit)?;
                    let (version, previous) = match (is_deleted, page.has_previous()) {
                        (false, has_previous) => self.stored_change(&snapshot, key, commit, has_previous)?,
                        (true, true) => (None, self.version_ended_at(&snapshot, key, commit)?),
                        (true, false) => (None, None),
                    };
                    follows_deletion = version.is_none();
                    page.add(&Bytes::copy_from_slice(key), version, previous);
                }
            }
            journal.advance();
            let is_next_slice = |row: JournalRow<'_>| row.revision == revision && row.commit == position.next();
            if page.next.revision == revision && journal.row()?.is_some_and(is_next_slice) {
                page.next.offset = (page.slice() + 1) << ROW_OFFSET_BITS;
            } else {
                page.advance_to(revision + 1);
            }
            // Rows with only hidden keys are work too.
            page.scanned += PASSED_KEYS_PER_CHANGE;
            if page.is_full() {
                return Ok(());
            }
        }
        page.advance_to(shard.revisions.current + 1);
        Ok(())
    }

    /// Returns the version that a commit wrote and, on request, the one that it replaced. They are neighbours in the
    /// history, so one seek suffices.
    fn stored_change(
        &self,
        snapshot: &Snapshot<'_>,
        key: &[u8],
        commit: Timestamp,
        has_previous: bool,
    ) -> Result<(Option<Versioned>, Option<Versioned>), DataError> {
        let if_written = |row: &[u8]| (read_version(row)?.0.commit == commit).then(|| to_versioned(row)).transpose();
        let mut version = self.latest(snapshot, key)?.map_or(Ok(None), |row| if_written(&row))?;
        if version.as_ref().is_some_and(|version| !has_previous || version.revisions.version == 1) {
            return Ok((version, None));
        }
        let bound = |end| keys::history(self.areas().of(key), key, end);
        let start = bound(if has_previous { commit } else { commit.next() });
        let mut old = self.store().scan_at(snapshot, Table::History, &start, bound(Timestamp::MAX));
        let mut previous = None;
        if let Some((_, row)) = old.row()?.filter(|(found, _)| keys::history_end(found) == Some(commit)) {
            previous = Some(to_versioned(row)?);
            old.advance();
        }
        if version.is_none() {
            version = old.row()?.map_or(Ok(None), |(_, row)| if_written(row))?;
        }
        Ok((version, previous))
    }
}
