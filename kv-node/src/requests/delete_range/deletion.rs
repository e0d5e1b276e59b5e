//! Plans a range deletion as scans and conditional batches. Does no I/O, and keeps all state in the client's cursor.
//!
//! | the range | its batch requires | isolation |
//! |---|---|---|
//! | fits a range condition | exactly the listed keys | serializable |
//! | spans hash slots | the versions on which two listings in a row agree | one commit, which may miss new keys |
//! | is too large, or keeps changing | nothing; there may be many batches | none |
//!
//! A deletion that is not atomic ends each batch at its [`BatchSize`], or where a shard cut a page short. A page reads a
//! bounded number of bytes, so that also bounds the values that a batch deletes in one shard.
//!
//! Invariants: one cursor always yields the same batch, so a session deduplicates its retries; even a forged cursor
//! deletes only keys within the request's bounds, and none that [`is_kept`].

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::limits::{DELETE_RANGE_BYTES_MAX, DELETE_RANGE_KEYS_MAX, KEY_BYTES_MAX, TRANSACTION_SHARDS_MAX};
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{
    BatchWriteRequest, Condition, DeleteOperation, DeleteRangeRequest, RequestHeader, ScanRequest, ScanResponse,
    WriteOperation, WrongNode,
};
use kv_proto::reserved_keys::ReservedKey;
use prost::Message;

use super::batch_size::BatchSize;
use crate::requests::scan::cursor::{self, Fingerprint};
use crate::requests::scan::ranges::{Bounds, user_keys};
use crate::requests::validate;
use crate::router::Space;

/// After this many conflicts with concurrent writes, the deletion gives up atomicity.
const CONFLICTS_MAX: u32 = 5;

/// An upper bound on a cursor: the keys, their versions and framing, and a scan cursor.
const CURSOR_BYTES_MAX: usize = DELETE_RANGE_BYTES_MAX + 32 * DELETE_RANGE_KEYS_MAX + 2 * KEY_BYTES_MAX;

/// What a deletion does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum Phase {
    /// Send [`Deletion::scan`].
    List = 0,
    /// Send [`Deletion::batch`].
    Delete = 1,
    /// The deletion is complete.
    Done = 2,
}

/// The content of a cursor. Nodes of different builds exchange it through the client, so tags never change.
#[derive(Message)]
struct Progress {
    #[prost(enumeration = "Phase", tag = "1")]
    phase: i32,
    /// The keys of the next batch.
    #[prost(message, repeated, tag = "2")]
    keys: Vec<ListedKey>,
    /// The scan's cursor after those keys.
    #[prost(bytes = "bytes", tag = "3")]
    scan_cursor: Bytes,
    /// The number of shards that hold those keys, and the last of them.
    #[prost(uint64, tag = "4")]
    shards: u64,
    #[prost(uint64, tag = "5")]
    last_shard: u64,
    /// The hash of the previous complete listing.
    #[prost(fixed64, optional, tag = "6")]
    previous_listing: Option<u64>,
    #[prost(uint32, tag = "7")]
    conflicts: u32,
    #[prost(bool, tag = "8")]
    is_atomic: bool,
    /// Reserves the range after a conflict, as a retrying transaction does.
    #[prost(fixed64, tag = "10")]
    reservation: u64,
    #[prost(message, optional, tag = "11")]
    batch_size: Option<BatchSize>,
    /// How many of the keys were listed up to the first page that was cut short; 0 if none was.
    #[prost(uint64, tag = "12")]
    keys_before_cut: u64,
    /// When the last step that listed keys ended, in Unix milliseconds; 0 from older builds.
    #[prost(uint64, tag = "13")]
    listed_ms: u64,
}

#[derive(Hash, Message)]
struct ListedKey {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(uint64, tag = "2")]
    version: u64,
}

/// Returns the scan that lists a request's keys, without its header and cursor.
pub(super) fn listing(request: &DeleteRangeRequest) -> ScanRequest {
    ScanRequest {
        start: request.start.clone(),
        end: request.end.clone(),
        prefix: request.prefix.clone(),
        page_size: page_size(DELETE_RANGE_KEYS_MAX),
        keys_only: true,
        ..ScanRequest::default()
    }
}

/// Returns one more than the keys that a batch takes, so that one page shows whether a shard's keys fit.
fn page_size(batch_keys: usize) -> i32 {
    i32::try_from(batch_keys + 1).unwrap_or(i32::MAX)
}

/// Returns whether a key holds the state of a lease, a lock, a consumer group or replication, not a user's data.
pub(crate) fn is_kept(key: &[u8]) -> bool {
    ReservedKey::of(key).is_some()
}

/// A range deletion during one of its steps.
pub struct Deletion<'r> {
    request: &'r DeleteRangeRequest,
    space: Space,
    /// The user keys to delete.
    range: KeyRange,
    /// Whether the keys are stored contiguously, so that one condition can exclude new keys.
    has_range_condition: bool,
    scan_fingerprint: Fingerprint,
    progress: Progress,
}

impl<'r> Deletion<'r> {
    /// Starts or resumes a deletion. `shards_in` counts the shards of a range of encoded keys, and `reservation` is a
    /// random number.
    pub fn new(
        request: &'r DeleteRangeRequest,
        space: Space,
        shards_in: impl FnOnce(&KeyRange) -> usize,
        reservation: u64,
    ) -> Result<Self, ServiceError> {
        let scan = listing(request);
        let (start, end) = user_keys(&scan);
        let contiguous = space.range(&start, &end, 0).ok();
        let has_range_condition = contiguous.is_some();
        // A range condition involves every shard of the range, even those without keys.
        let is_atomic = contiguous.is_none_or(|range| shards_in(&range) <= TRANSACTION_SHARDS_MAX);
        let mut deletion = Self {
            request,
            space,
            range: KeyRange::new(start, end).ok_or_else(|| ServiceError::invalid("end", "must come after start"))?,
            has_range_condition,
            scan_fingerprint: Bounds::new(space.id, space.layout, &scan).fingerprint(),
            progress: Progress { is_atomic, reservation, ..Progress::default() },
        };
        if !request.cursor.is_empty() {
            deletion.progress = deletion.decode_cursor().ok_or(ServiceError::CursorMismatch)?;
        }
        Ok(deletion)
    }

    /// Differs between a scan, a deletion and a dry run of the same range.
    fn fingerprint(&self) -> Fingerprint {
        Fingerprint(crc32c::crc32c_append(self.scan_fingerprint.0, &[self.request.dry_run.into()]))
    }

    fn decode_cursor(&self) -> Option<Progress> {
        let cursor = Some(&self.request.cursor).filter(|cursor| cursor.len() <= CURSOR_BYTES_MAX)?;
        let progress = Progress::decode(cursor::decode(self.fingerprint(), cursor).ok()?).ok()?;
        let is_valid =
            |ListedKey { key, .. }: &ListedKey| (1..=KEY_BYTES_MAX).contains(&key.len()) && self.range.contains(key);
        (progress.keys.len() <= DELETE_RANGE_KEYS_MAX && progress.keys.iter().all(is_valid)).then_some(progress)
    }

    /// Returns the cursor for the next step, which is empty at the end.
    #[must_use]
    pub fn cursor(&self) -> Bytes {
        match self.phase() {
            Phase::List | Phase::Delete => cursor::encode(self.fingerprint(), &self.progress.encode_to_vec()),
            Phase::Done => Bytes::new(),
        }
    }

    /// Returns what to do next.
    #[must_use]
    pub fn phase(&self) -> Phase {
        self.progress.phase()
    }

    /// Returns whether the deletion is, so far, a single transaction.
    #[must_use]
    pub fn is_atomic(&self) -> bool {
        self.progress.is_atomic
    }

    fn header(&self) -> RequestHeader {
        let progress = &self.progress;
        let reserves = progress.is_atomic && self.has_range_condition && progress.conflicts > 0;
        RequestHeader {
            epoch: 0,
            wrong_node: WrongNode::Forward.into(),
            reserve: if reserves { progress.reservation } else { 0 },
            ..validate::header_of(&self.request.header).clone()
        }
    }

    /// Returns the scan for the next page.
    #[must_use]
    pub fn scan(&self) -> ScanRequest {
        let header = Some(RequestHeader { session: None, ..self.header() });
        let page_size = page_size(self.batch_keys_max());
        ScanRequest { header, cursor: self.progress.scan_cursor.clone(), page_size, ..listing(self.request) }
    }

    fn batch_keys_max(&self) -> usize {
        if self.is_atomic() || self.request.dry_run {
            DELETE_RANGE_KEYS_MAX
        } else {
            self.progress.batch_size.unwrap_or_default().keys()
        }
    }

    /// Adds the keys of a page, as far as they fit in one batch. `shard_end` is the end of the page's shard, and `now_ms`
    /// the Unix time.
    pub fn listed(&mut self, page: ScanResponse, shard_end: &[u8], now_ms: u64) {
        let keys_max = self.batch_keys_max();
        let next = cursor::decode(self.scan_fingerprint, &page.cursor);
        let is_cut_short = !page.entries.is_empty() && next.is_ok_and(|next| next[..] != *shard_end);
        self.progress.listed_ms = now_ms;
        let shard = page.header.map_or(0, |header| header.shard_id);
        let progress = &mut self.progress;
        let mut bytes: usize = progress.keys.iter().map(|listed| listed.key.len()).sum();
        // A range condition must name the kept keys too.
        let lists_all = progress.is_atomic && self.has_range_condition;
        for entry in page.entries.into_iter().filter(|entry| lists_all || !is_kept(&entry.key)) {
            bytes += entry.key.len();
            progress.shards = progress.shards.saturating_add((shard != progress.last_shard).into());
            progress.last_shard = shard;
            if progress.keys.len() >= keys_max
                || bytes > DELETE_RANGE_BYTES_MAX
                || progress.shards > TRANSACTION_SHARDS_MAX as u64
            {
                progress.scan_cursor = cursor::encode(self.scan_fingerprint, &self.space.encode(&entry.key));
                progress.is_atomic = false;
                self.shorten_batch();
                return self.begin_batch();
            }
            progress.keys.push(ListedKey { key: entry.key, version: entry.commit_timestamp });
        }
        progress.scan_cursor = page.cursor;
        if progress.scan_cursor.is_empty() {
            self.end_listing();
        } else if is_cut_short && !progress.is_atomic {
            self.begin_batch();
        } else if is_cut_short && progress.keys_before_cut == 0 {
            progress.keys_before_cut = progress.keys.len() as u64;
        }
    }

    /// Leaves keys for later batches, if they were listed for an atomic deletion that has turned out to be too large.
    fn shorten_batch(&mut self) {
        let before_cut = usize::try_from(self.progress.keys_before_cut).ok().filter(|keys| *keys > 0);
        let count = before_cut.unwrap_or(usize::MAX).min(self.batch_keys_max());
        if let Some(next) = self.progress.keys.get(count).filter(|_| !self.request.dry_run) {
            self.progress.scan_cursor = cursor::encode(self.scan_fingerprint, &self.space.encode(&next.key));
            self.progress.keys.truncate(count);
        }
    }

    /// Pages are read at different times, so an atomic deletion verifies its listing: by the batch's range condition,
    /// or else by a second listing.
    fn end_listing(&mut self) {
        if !self.is_atomic() || self.request.dry_run {
            return self.begin_batch();
        }
        if self.has_range_condition {
            // Even an empty listing needs its batch: a key that is renamed between shards can evade every page.
            return self.progress.set_phase(Phase::Delete);
        }
        let listing = BuildHasherDefault::<DefaultHasher>::default().hash_one(&self.progress.keys);
        match self.progress.previous_listing.replace(listing) {
            Some(previous) if previous == listing => self.begin_batch(),
            Some(_) => self.conflicted(),
            None => self.begin_listing(),
        }
    }

    fn begin_listing(&mut self) {
        self.progress.keys.clear();
        self.progress.keys_before_cut = 0;
        self.progress.shards = 0;
        self.progress.last_shard = 0;
        self.progress.set_phase(Phase::List);
    }

    fn begin_batch(&mut self) {
        if self.batch_keys() == 0 { self.deleted() } else { self.progress.set_phase(Phase::Delete) }
    }

    fn keys_to_delete(&self) -> impl Iterator<Item = &Bytes> {
        self.progress.keys.iter().map(|listed| &listed.key).filter(|key| !is_kept(key))
    }

    /// Returns the number of keys that the batch deletes if all of them still exist.
    #[must_use]
    pub fn batch_keys(&self) -> u64 {
        self.keys_to_delete().count() as u64
    }

    /// Returns the batch that deletes the listed keys.
    #[must_use]
    pub fn batch(&self) -> BatchWriteRequest {
        let delete =
            |key: &Bytes| WriteOperation { operation: Some(Operation::Delete(DeleteOperation { key: key.clone() })) };
        let operations = self.keys_to_delete().map(delete).collect();
        let header = Some(RequestHeader { maintenance: true, ..self.header() });
        BatchWriteRequest { header, conditions: self.conditions(), operations }
    }

    fn conditions(&self) -> Vec<Condition> {
        let condition = |key: &Bytes, expected| Condition { key: key.clone(), expected: Some(expected) };
        let keys = self.progress.keys.iter();
        if !self.is_atomic() {
            Vec::new()
        } else if self.has_range_condition {
            let no_others = condition(self.range.start(), Expected::NoOthersBefore(self.range.end().clone()));
            keys.map(|listed| condition(&listed.key, Expected::Exists(true))).chain([no_others]).collect()
        } else {
            keys.map(|listed| condition(&listed.key, Expected::CommitTimestamp(listed.version))).collect()
        }
    }

    /// Sizes the next batch by the time since this one was listed, which includes all attempts to send it.
    pub fn adjust_batch_size(&mut self, now_ms: u64) {
        let progress = &mut self.progress;
        if let Some(took_ms) = now_ms.checked_sub(progress.listed_ms).filter(|_| progress.listed_ms != 0) {
            progress.batch_size = Some(progress.batch_size.unwrap_or_default().after(progress.keys.len(), took_ms));
        }
    }

    /// Continues after the batch was applied.
    pub fn deleted(&mut self) {
        self.begin_listing();
        if self.progress.scan_cursor.is_empty() {
            self.progress.set_phase(Phase::Done);
        }
    }

    /// Lists the batch's keys again, because they or their shards have changed.
    pub fn conflicted(&mut self) {
        if let Some(first) = self.progress.keys.first().filter(|_| !self.is_atomic()) {
            self.progress.scan_cursor = cursor::encode(self.scan_fingerprint, &self.space.encode(&first.key));
        }
        self.progress.conflicts = self.progress.conflicts.saturating_add(1);
        self.progress.is_atomic &= self.progress.conflicts < CONFLICTS_MAX;
        self.begin_listing();
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::{KeyspaceId, LeaseId};
    use kv_proto::keys::Layout;
    use kv_proto::pb::v1::KeyValue;

    use super::*;

    fn request() -> DeleteRangeRequest {
        DeleteRangeRequest { prefix: "l".into(), ..DeleteRangeRequest::default() }
    }

    fn resume(request: &DeleteRangeRequest, layout: Layout) -> Result<Deletion<'_>, ServiceError> {
        Deletion::new(request, Space { id: KeyspaceId(2), layout, keeps_history: false }, |_| 1, 7)
    }

    fn page(keys: impl IntoIterator<Item = impl Into<Bytes>>, commit_timestamp: u64) -> ScanResponse {
        let entries = keys.into_iter().map(|key| KeyValue { key: key.into(), commit_timestamp, ..KeyValue::default() });
        ScanResponse { entries: entries.collect(), ..ScanResponse::default() }
    }

    #[test]
    fn a_cursor_yields_the_same_batch_which_keeps_leases() {
        let first = request();
        let mut deletion = resume(&first, Layout::Range).unwrap();
        deletion.listed(page([Bytes::from("la"), LeaseId(1).key()], 1), b"", 1);
        let second = DeleteRangeRequest { cursor: deletion.cursor(), ..request() };
        let batch = resume(&second, Layout::Range).unwrap().batch();
        assert_eq!(batch, deletion.batch());
        assert_eq!((batch.conditions.len(), batch.operations.len()), (3, 1));
        assert!(resume(&DeleteRangeRequest { dry_run: true, ..second }, Layout::Range).is_err());
    }

    #[test]
    fn a_cursor_with_a_key_outside_the_bounds_is_refused() {
        let first = request();
        let mut deletion = resume(&first, Layout::Range).unwrap();
        deletion.listed(page(["other"], 1), b"", 1);
        let forged = DeleteRangeRequest { cursor: deletion.cursor(), ..request() };
        assert_eq!(resume(&forged, Layout::Range).err(), Some(ServiceError::CursorMismatch));
    }

    #[test]
    fn hash_slots_are_listed_until_two_listings_agree_or_atomicity_is_given_up() {
        let request = request();
        for (versions, is_atomic) in [(&[1, 2, 2][..], true), (&[1, 2, 3, 4, 5, 6, 7], false)] {
            let mut deletion = resume(&request, Layout::Hash).unwrap();
            for version in versions {
                assert_eq!(deletion.phase(), Phase::List);
                deletion.listed(page(["la"], *version), b"", 1);
            }
            assert_eq!((deletion.phase(), deletion.is_atomic()), (Phase::Delete, is_atomic));
            assert_eq!(deletion.batch().conditions.len(), usize::from(is_atomic));
        }
    }

    #[test]
    fn an_empty_listing_is_verified_by_a_range_condition() {
        let request = request();
        let mut deletion = resume(&request, Layout::Range).unwrap();
        deletion.listed(ScanResponse::default(), b"", 1);
        let batch = deletion.batch();
        assert_eq!((deletion.phase(), batch.conditions.len(), batch.operations.len()), (Phase::Delete, 1, 0));
    }

    #[test]
    fn one_key_past_a_limit_ends_atomicity() {
        let request = request();
        for (width, most) in [(8, DELETE_RANGE_KEYS_MAX), (1023, 1024)] {
            for (count, next) in [(most, Phase::Done), (most + 1, Phase::List)] {
                let mut deletion = resume(&request, Layout::Range).unwrap();
                deletion.listed(page((0..count).map(|number| format!("l{number:0width$}")), 1), b"", 1);
                let batch_keys = if count == most { most } else { BatchSize::default().keys() };
                assert_eq!((deletion.batch_keys(), deletion.is_atomic()), (batch_keys as u64, count == most));
                deletion.deleted();
                assert_eq!(deletion.phase(), next);
            }
        }
    }

    /// Lists 16 keys from `first` on, as a page that its shard cut short.
    fn list_short_page(deletion: &mut Deletion<'_>, first: usize) {
        let key = |number| format!("l{number:05}");
        let next = deletion.space.encode(key(first + 16).as_bytes());
        let cursor = cursor::encode(deletion.scan_fingerprint, &next);
        deletion.listed(ScanResponse { cursor, ..page((first..first + 16).map(key), 1) }, b"", 1);
    }

    #[test]
    fn beyond_the_atomic_limits_a_batch_ends_where_a_page_was_cut_short() {
        let request = request();
        let mut deletion = resume(&request, Layout::Range).unwrap();
        for first in (0..DELETE_RANGE_KEYS_MAX).step_by(16) {
            assert_eq!((deletion.phase(), deletion.is_atomic()), (Phase::List, true));
            list_short_page(&mut deletion, first);
        }
        for first in [16, 32] {
            assert_eq!((deletion.phase(), deletion.batch_keys()), (Phase::Delete, 16));
            assert!(deletion.batch().header.unwrap().maintenance);
            deletion.deleted();
            let next = cursor::decode(deletion.scan_fingerprint, &deletion.scan().cursor).unwrap();
            assert_eq!(next, deletion.space.encode(format!("l{first:05}").as_bytes()));
            list_short_page(&mut deletion, first);
        }
    }
}
