//! Reads one page of a range at a revision.
//!
//! Invariants: a page shows exactly the requested revision, or the view's, although the replica applies newer ones
//! meanwhile; its size and its work are bounded.
//!
//! Not here: filtering, sorting and joining pages (kv-etcd).

use bytes::Bytes;
use kv_proto::etcd::{Selection, is_hidden};
use kv_proto::key_range::KeyRange;
use kv_proto::pb::etcd::shard::{Page, PageRequest, Refusal};
use kv_proto::timestamp::Timestamp;

use super::index_reads::{PartialCount, SCANNED_KEYS_MAX};
use super::shard::{CallError, EtcdShard};
use super::timestamps::JournalCursor;
use crate::command::Versioned;
use crate::data_engine::read::ReadView;
use crate::data_engine::scan::{ScanAction, ScanEntry, ScanPage, ScanSpec, ScanWork};
use crate::data_engine::scan_cursor::ScanSnapshot;

/// A page ends once its keys and values reach this size.
pub(super) const PAGE_BYTES: usize = 1 << 20;

/// A scan also ends after rows of this size.
const SCANNED_BYTES_MAX: usize = 64 << 20;

impl ReadView {
    /// Serves a request for the current version of one key from memory. Returns `None` if it cannot.
    pub(crate) fn cached_page(&self, shard: &EtcdShard, request: &PageRequest) -> Result<Option<Page>, CallError> {
        if !request.range_end.is_empty() || request.revision > 0 {
            return Ok(None);
        }
        let found = self.get_cached(&shard.encode(&request.key))?;
        Ok(found.filter(|found| self.is_of_view(found.as_ref())).map(|found| single_key_page(shard, request, found)))
    }

    /// Reads a page. Blocking.
    pub(crate) fn page(&self, shard: &EtcdShard, request: &PageRequest) -> Result<Page, CallError> {
        let revision = if request.revision > 0 { request.revision } else { shard.revisions.current };
        shard.revisions.check_readable(revision, request.is_continuation)?;
        let selection = Selection::new(&request.key, &request.range_end);
        let Some(range) = shard.encode_range(selection) else { return Ok(Page::default()) };
        if selection.is_single() && revision == shard.revisions.current {
            return Ok(single_key_page(shard, request, self.get_exactly(range.start())?));
        }
        let is_indexed = !self.lacks_key_index();
        let snapshot = self.snapshot_for_scans()?;
        let at = if revision < shard.revisions.current {
            let next =
                JournalCursor::new(self, &snapshot.rows).seek_revision(revision + 1)?.ok_or(Refusal::Compacted)?;
            Some(Timestamp(next.0 - 1))
        } else {
            // The latest versions are faster to scan than a past state.
            (!self.is_latest()).then(|| self.last_commit())
        };
        let page = self.scan_page(&snapshot, shard, request, range, at, is_indexed)?;
        self.check_still_stored(revision)?;
        Ok(page)
    }

    /// Returns the version that a key had when the view was taken. Blocking.
    pub(crate) fn get_exactly(&self, key: &[u8]) -> Result<Option<Versioned>, CallError> {
        let found = self.get(key)?;
        Ok(if self.is_of_view(found.as_ref()) { found } else { self.get_at(key, self.last_commit())? })
    }

    /// Returns a page as it was when the view was taken. `spec` has no timestamp. Blocking.
    pub(crate) fn scan_exactly(&self, spec: ScanSpec) -> Result<ScanPage, CallError> {
        // A scan of a past state also reads all old versions, so it is only for a view that writes have overtaken.
        let latest = self.is_latest().then(|| self.scan(&spec)).transpose()?;
        Ok(match latest.filter(|_| self.is_latest()) {
            Some(page) => page,
            None => self.scan(&ScanSpec { at: Some(self.last_commit()), ..spec })?,
        })
    }

    /// Returns whether the result of a read was already true when the view was taken.
    fn is_of_view(&self, found: Option<&Versioned>) -> bool {
        found.map_or_else(|| self.is_latest(), |found| found.commit <= self.last_commit())
    }

    /// Fails if garbage collection may have removed rows of `revision`. Call it after reading them.
    pub(super) fn check_still_stored(&self, revision: i64) -> Result<(), Refusal> {
        let latest = self.replica_state().progress().revisions;
        if latest.is_some_and(|latest| revision < latest.released) { Err(Refusal::Compacted) } else { Ok(()) }
    }

    /// Scans the keys to return, and counts the rest. Until the key index is complete, a count scans the stored rows.
    fn scan_page(
        &self,
        snapshot: &ScanSnapshot<'_>,
        shard: &EtcdShard,
        request: &PageRequest,
        range: KeyRange,
        at: Option<Timestamp>,
        is_indexed: bool,
    ) -> Result<Page, CallError> {
        // The rest of a long count would evict the blocks that other requests need, including the list's next pages.
        let is_long_count = !is_indexed && request.is_continuation && request.limit == 0;
        let uncached = is_long_count.then(|| self.clone().without_caching());
        let view = uncached.as_ref().unwrap_or(self);
        let scan = |range: KeyRange, limit_entries, keys_only| {
            let spec = ScanSpec { range, limit_entries, limit_bytes: PAGE_BYTES, keys_only, at, reverse: false };
            // A scan of a past state would also read the old values that the page does not return.
            if is_indexed && (keys_only || at.is_some()) {
                return view.scan_index(&snapshot.rows, &spec);
            }
            view.scan_snapshot(snapshot, &spec, &mut |key, work| scan_action(shard, &spec.range, key, work))
        };
        let rest = |next: Option<Bytes>| KeyRange::new(next?, range.end().clone());
        let limit = usize::try_from(request.limit).unwrap_or(usize::MAX);
        let mut kvs = Vec::new();
        let mut left = Some(range.clone());
        if let Some(range) = left.take_if(|_| limit > 0) {
            let found = scan(range, limit, request.keys_only)?;
            let convert = |ScanEntry { key, versioned }| shard.key_value(key.slice_ref(shard.decode(&key)), versioned);
            kvs.extend(found.entries.into_iter().map(convert));
            left = rest(found.next);
        }
        let mut count = kvs.len() as u64;
        if let Some(range) = left.take_if(|_| kvs.len() == limit) {
            let counted = if is_indexed {
                view.count_keys(&snapshot.rows, &range, at.unwrap_or(self.last_commit()))?
            } else {
                let found = scan(range, usize::MAX, true)?;
                PartialCount { keys: found.entries.len() as u64, next: found.next }
            };
            count += counted.keys;
            left = rest(counted.next);
        }
        let next_key = left.map(|left| Bytes::copy_from_slice(shard.decode(left.start()))).unwrap_or_default();
        Ok(Page { kvs, count: count.cast_signed(), next_key })
    }
}

/// Returns whether a scan has done the work of one page.
pub(super) fn is_spent(work: ScanWork) -> bool {
    work.keys + work.skipped > SCANNED_KEYS_MAX || work.bytes > SCANNED_BYTES_MAX
}

fn scan_action(shard: &EtcdShard, range: &KeyRange, key: &Bytes, work: ScanWork) -> ScanAction {
    if is_spent(work) && key > range.start() {
        ScanAction::Pause(key.clone())
    } else if shard.is_visible(key) {
        ScanAction::Take
    } else {
        ScanAction::Leave
    }
}

fn single_key_page(shard: &EtcdShard, request: &PageRequest, found: Option<Versioned>) -> Page {
    let Some(mut found) = found.filter(|_| !is_hidden(&request.key)) else { return Page::default() };
    if request.keys_only {
        found.value = Bytes::new();
    }
    let kvs = if request.limit > 0 { vec![shard.key_value(request.key.clone(), found)] } else { Vec::new() };
    Page { kvs, count: 1, next_key: Bytes::new() }
}
