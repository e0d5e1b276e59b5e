//! Plans a range deletion as scans, batches and tombstones. Does no I/O, and keeps all state in the client's cursor.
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
//! If such a deletion's keys are contiguous and have no retention, it sends a [`tombstone`] from the first listed key
//! instead. The shard does not report where it stopped, so the next listing starts at that key again. A listing whose
//! keys were all written after the deletion's last commit still becomes a batch, which moves past them. Otherwise a
//! slow writer could supply one more tombstone forever.
//!
//! Invariants: one cursor always yields the same write, so a session deduplicates its retries; even a forged cursor
//! deletes only keys within the request's bounds.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use bytes::Bytes;
use kv_node_state::router::Space;
use kv_proto::errors::ServiceError;
use kv_proto::key_range::KeyRange;
use kv_proto::levels::RANGE_TOMBSTONES;
use kv_proto::limits::{DELETE_RANGE_BYTES_MAX, DELETE_RANGE_KEYS_MAX, KEY_BYTES_MAX, TRANSACTION_SHARDS_MAX};
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{
    BatchWriteRequest, Condition, DeleteOperation, DeleteRangeRequest, RequestHeader, ScanRequest, ScanResponse,
    WriteOperation, WrongNode,
};
use kv_proto::reserved_keys::Deleted;
use prost::Message;

use super::batch_size::BatchSize;
use super::listed_key::ListedKey;
use super::tombstone;
use crate::requests::scan::cursor::{self, Fingerprint};
use crate::requests::scan::ranges::{Bounds, user_keys};
use crate::requests::validate;

/// After this many conflicts with concurrent writes, the deletion gives up atomicity.
const CONFLICTS_MAX: u32 = 5;

/// A deletion of more keys is not atomic.
const ATOMIC_KEYS_MAX: usize = if cfg!(feature = "sim") { 24 } else { DELETE_RANGE_KEYS_MAX };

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
    /// Send [`Deletion::tombstone`].
    Tombstone = 3,
}

/// The content of a cursor. Nodes of different builds exchange it through the client, so tags never change.
#[derive(Message)]
struct Progress {
    #[prost(enumeration = "Phase", tag = "1")]
    phase: i32,
    /// The keys of the next batch, or the first key of the next tombstone.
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
    /// The commit timestamp of the last batch or tombstone; 0 before the first.
    #[prost(uint64, tag = "14")]
    last_commit: u64,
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

/// A range deletion during one of its steps.
pub struct Deletion<'r> {
    request: &'r DeleteRangeRequest,
    space: Space,
    /// The user keys to delete.
    range: KeyRange,
    /// Whether the keys are stored contiguously, so that one condition can exclude new keys.
    has_range_condition: bool,
    /// Whether a listing may become a tombstone. A cursor's tombstone is sent regardless, because it may be a retry.
    plans_tombstones: bool,
    scan_fingerprint: Fingerprint,
    /// The ambiguous keys of the next page that are known to be users' keys.
    pub(crate) confirmed: BTreeSet<Bytes>,
    progress: Progress,
}

impl<'r> Deletion<'r> {
    /// Starts or resumes a deletion. `level` is the cluster's feature level, `shards_in` counts the shards of a range of
    /// encoded keys, and `reservation` is a random number.
    pub fn new(
        request: &'r DeleteRangeRequest,
        space: Space,
        level: u32,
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
            plans_tombstones: level >= RANGE_TOMBSTONES && !space.keeps_history,
            scan_fingerprint: Bounds::new(space.id, space.layout, &scan).fingerprint(),
            confirmed: BTreeSet::new(),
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
            Phase::List | Phase::Delete | Phase::Tombstone => {
                cursor::encode(self.fingerprint(), &self.progress.encode_to_vec())
            }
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
            ATOMIC_KEYS_MAX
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
        // A range condition must name the kept keys too.
        let lists_all = self.is_atomic() && self.has_range_condition;
        let entries = page.entries.into_iter().map(|entry| {
            let is_confirmed = self.confirmed.contains(&entry.key);
            ListedKey::new(entry, is_confirmed, self.space.is_redis_copy)
        });
        let entries: Vec<_> = entries.filter(|entry| lists_all || self.deletes(entry)).collect();
        let progress = &mut self.progress;
        let mut bytes: usize = progress.keys.iter().map(|listed| listed.key.len()).sum();
        for entry in entries {
            bytes += entry.key.len();
            progress.shards = progress.shards.saturating_add((shard != progress.last_shard).into());
            progress.last_shard = shard;
            if progress.keys.len() >= keys_max
                || bytes > DELETE_RANGE_BYTES_MAX
                || progress.shards > TRANSACTION_SHARDS_MAX as u64
            {
                progress.scan_cursor = cursor::encode(self.scan_fingerprint, &self.space.encode(&entry.key));
                progress.is_atomic = false;
                if !self.begin_tombstone() {
                    self.shorten_batch();
                    self.begin_batch();
                }
                return;
            }
            progress.keys.push(entry);
        }
        progress.scan_cursor = page.cursor;
        if self.begin_tombstone() {
            return;
        }
        let progress = &mut self.progress;
        if progress.scan_cursor.is_empty() {
            self.end_listing();
        } else if is_cut_short && !progress.is_atomic {
            self.begin_batch();
        } else if is_cut_short && progress.keys_before_cut == 0 {
            progress.keys_before_cut = progress.keys.len() as u64;
        }
    }

    /// Replaces the listed keys with a tombstone if that is possible and makes progress. Returns whether it did.
    fn begin_tombstone(&mut self) -> bool {
        if !self.plans_tombstones || self.is_atomic() {
            return false;
        }
        let Some(range) = self.tombstone_range() else { return false };
        let Progress { keys, shards, last_commit, .. } = &self.progress;
        // A tombstone does not reach the keys of a later shard, nor those after its range.
        let is_left_over = |listed: &ListedKey| listed.version <= *last_commit && range.contains(&listed.key);
        let makes_progress = *last_commit == 0 || (*shards <= 1 && keys.iter().any(is_left_over));
        if makes_progress {
            self.progress.keys = vec![ListedKey { key: range.start().clone(), ..ListedKey::default() }];
            self.progress.scan_cursor = cursor::encode(self.scan_fingerprint, &self.space.encode(range.start()));
            self.progress.set_phase(Phase::Tombstone);
        }
        makes_progress
    }

    fn tombstone_range(&self) -> Option<KeyRange> {
        let first = self.keys_to_delete().next().filter(|_| self.has_range_condition && !self.request.dry_run)?;
        tombstone::range_from(first, self.range.end())
    }

    /// Returns the write that deletes from the first listed key on. Fails for a forged cursor.
    pub fn tombstone(&self) -> Result<DeleteRangeRequest, ServiceError> {
        let range = self.tombstone_range().ok_or(ServiceError::CursorMismatch)?;
        Ok(tombstone::request(self.header(), &range))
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
        if self.keys_to_delete().next().is_none() { self.deleted() } else { self.progress.set_phase(Phase::Delete) }
    }

    fn deletes(&self, listed: &ListedKey) -> bool {
        match listed.deleted(self.space.is_redis_copy) {
            Deleted::InRange => true,
            Deleted::WithAll => self.request.all,
            Deleted::Never => false,
        }
    }

    fn keys_to_delete(&self) -> impl Iterator<Item = &Bytes> {
        self.progress.keys.iter().filter(|listed| self.deletes(listed)).map(|listed| &listed.key)
    }

    /// Returns the number of users' keys that the batch deletes if all of them still exist.
    #[must_use]
    pub fn batch_keys(&self) -> u64 {
        self.progress.keys.iter().filter(|listed| listed.deleted(self.space.is_redis_copy) == Deleted::InRange).count()
            as u64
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

    /// Continues after the batch or tombstone was applied at the timestamp `commit`.
    pub fn committed(&mut self, commit: u64) {
        self.progress.last_commit = commit;
        self.deleted();
    }

    /// Continues after the listed keys.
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
mod tests;
