//! Finds expired keys that are still stored, using an index that is sorted by expiry time.
//!
//! The index also has tombstones until RocksDB compacts them, and after a split the entries of other shards. A scan
//! therefore ends at the first row of any kind that is not due, or after a bounded number of such rows. The next scan
//! starts there, or at the first entry that this one has returned. Scans end for good at an upper bound on the replica's
//! own entries, so that a shard without expiring keys does not follow its neighbour's.
//!
//! Invariants: [`NextExpiry::is_due`] is true whenever an index entry is due.
//!
//! Not here: deciding that a key has expired (`state_machine::decide`); deleting it (`replica::expiry`).

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use bytes::Bytes;
use kv_env::{BoundedIterator, IteratorOptions};
use kv_proto::ids::ExtentId;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use rocksdb::{ReadTier, Snapshot};

use super::error::DataError;
use super::keys;
use super::layout::parts::RowKind;
use super::options::Table;
use super::read::ReadView;
use super::rows::damaged;
use super::scan_cursor::SKIPPED_PER_MOVE_MAX;
use crate::command::LEASED;

/// In each extent, a scan passes this many tombstones and entries of other shards for each key that it may return.
const PASSED_PER_KEY: usize = 16;

/// A place in the index: an expiry time and an encoded key.
type Position = (Timestamp, Bytes);

/// The position after all entries.
const END: Position = (Timestamp::MAX, Bytes::new());

/// The result of one scan of the index.
#[derive(Debug, Default)]
pub(crate) struct ExpiryScan {
    /// The expired keys, with their expiry times.
    pub(crate) keys: Vec<Position>,
    key_bytes: usize,
    /// The most tombstones and entries of other shards that the scan has passed in one extent.
    pub(crate) passed: usize,
    limits: ScanLimits,
}

#[derive(Clone, Copy, Debug, Default)]
struct ScanLimits {
    keys: usize,
    key_bytes: usize,
    passed: usize,
}

impl ExpiryScan {
    /// Returns whether the scan may have ended before further expired keys, because it has passed too many other rows.
    pub(crate) fn is_cut_short(&self) -> bool {
        self.passed >= self.limits.passed
    }

    fn is_full(&self) -> bool {
        self.keys.len() >= self.limits.keys || self.key_bytes >= self.limits.key_bytes
    }
}

/// A lower bound on a replica's next expiry time. It starts at zero, which forces an initial scan.
#[derive(Debug, Default)]
pub(crate) struct NextExpiry {
    due: AtomicU64,
    /// The earliest expiry added since the last scan.
    came: AtomicU64,
    /// No entry of the replica precedes this position, apart from those added since the last scan.
    first: Mutex<Position>,
    /// No entry of the replica is later, apart from leases. A scan from time zero raises it to the end of the index.
    last: AtomicU64,
    /// How many scans from `first` were cut short. Each doubles the rows that the next may pass, because a locked key
    /// keeps `first` in its place.
    stalled_scans: AtomicU32,
    /// The earliest expiry that the leader's last scan found overdue.
    pub(crate) overdue_since: Mutex<Option<Timestamp>>,
}

impl NextExpiry {
    /// Records the earliest and the latest expiry time of newly written keys.
    pub(crate) fn came_between(&self, first: Timestamp, last: Timestamp) {
        // A scan that learns of the keys must not end before them.
        self.last.fetch_max(last.0, Ordering::AcqRel);
        self.came(first);
    }

    /// Makes the next scan start by `expires`. Zero stands for keys whose expiry times are unknown.
    pub(crate) fn came(&self, expires: Timestamp) {
        self.came.fetch_min(expires.0, Ordering::AcqRel);
        self.due.fetch_min(expires.0, Ordering::AcqRel);
    }

    /// Whether there may be a key that has expired.
    pub(crate) fn is_due(&self, now: Timestamp) -> bool {
        self.due.load(Ordering::Acquire) <= now.0
    }

    /// Starts a scan and returns its first index key. Expiries added from now on count for the next scan.
    fn begin(&self) -> Position {
        self.due.store(u64::MAX, Ordering::Release);
        let came = Timestamp(self.came.swap(u64::MAX, Ordering::AcqRel));
        let mut first = self.first.lock();
        if came <= first.0 {
            *first = (came, Bytes::new());
        }
        first.clone()
    }

    /// Records where the next scan starts.
    fn found(&self, (expires, key): Position) {
        self.due.fetch_min(expires.0, Ordering::AcqRel);
        *self.first.lock() = (expires, key);
    }
}

impl ReadView {
    /// Returns the key's current value if an index entry matches it. A put without expiry leaves a stale entry.
    /// Blocking.
    pub(crate) fn expiring_value(&self, key: &[u8], expires: Timestamp) -> Option<Bytes> {
        let row = self.latest_row(key, ReadTier::All).ok().flatten().flatten()?;
        (row.ends.at() == Some(expires)).then_some(row.value)
    }

    /// Returns up to `most` keys that have expired by `now`, with their expiry times. It stops after the key with which
    /// their size reaches `bytes_max`. Blocking.
    pub(crate) fn expired(&self, now: Timestamp, most: usize, bytes_max: usize) -> Result<ExpiryScan, DataError> {
        let expiries = &self.replica_state().expiries;
        let start = expiries.begin();
        let stalled_scans = expiries.stalled_scans.load(Ordering::Relaxed);
        let passed = most.saturating_mul(PASSED_PER_KEY).saturating_mul(2_usize.saturating_pow(stalled_scans));
        let limits = ScanLimits { keys: most, key_bytes: bytes_max, passed };
        let mut scan = ExpiryScan { limits, ..ExpiryScan::default() };
        let ends: Result<Vec<Position>, DataError> = self.snapshot().and_then(|snapshot| {
            if start.0 == Timestamp(0) {
                for extent in self.areas().extents() {
                    expiries.last.fetch_max(self.last_expiry(&snapshot, extent)?.0, Ordering::AcqRel);
                }
            }
            let last = Timestamp(expiries.last.load(Ordering::Acquire));
            let scan_extent = |extent| -> Result<Position, DataError> {
                let end = self.scan_expiries(&snapshot, extent, &start, now.min(last), &mut scan)?;
                Ok(if end.0 > last { END } else { end })
            };
            self.areas().extents().map(scan_extent).collect()
        });
        // An outdated view has not seen the keys that came with a merge or a Raft snapshot.
        if ends.is_err() || !self.areas().is_same(&self.replica_state().progress().areas) {
            expiries.came(Timestamp(0));
        }
        let ends = ends?;
        // The next scan must find the returned entries again unless they have been removed.
        let next = scan.keys.iter().chain(&ends).min().unwrap_or(&start);
        let stalled_scans = if *next == start { stalled_scans + u32::from(scan.is_cut_short()) } else { 0 };
        expiries.stalled_scans.store(stalled_scans, Ordering::Relaxed);
        expiries.found(next.clone());
        let oldest = scan.keys.iter().map(|(expires, _)| *expires).min();
        if oldest.is_some() || !scan.is_cut_short() {
            *expiries.overdue_since.lock() = oldest;
        }
        Ok(scan)
    }

    /// Returns an upper bound on the expiry times of all shards in one extent, apart from leases.
    fn last_expiry(&self, snapshot: &Snapshot<'_>, extent: ExtentId) -> Result<Timestamp, DataError> {
        let (start, end) = (RowKind::Expiries.start(extent.0), keys::meta_expiry(extent, LEASED, &[]));
        let mut marks = self.expiry_marks(snapshot, &start, &end);
        marks.seek_before(&end);
        let last = match marks.row() {
            Some((mark, _)) => Some(mark.to_vec()),
            None => self.store().checked(marks.stop_key())?,
        };
        last.map_or(Ok(Timestamp(0)), |mark| decode(&mark).map(|(expires, _)| expires))
    }

    fn expiry_marks<'s>(&'s self, snapshot: &'s Snapshot<'s>, start: &[u8], end: &[u8]) -> BoundedIterator<'s> {
        let store = self.store();
        let options =
            IteratorOptions { skipped_max: SKIPPED_PER_MOVE_MAX as u64, fills_cache: true, omits_blobs: false };
        BoundedIterator::new(store.db(), store.table(Table::Meta), Some(snapshot), start, end, options)
    }

    /// Adds the expired keys of one extent to `scan`, and returns the first position that it has not examined.
    fn scan_expiries(
        &self,
        snapshot: &Snapshot<'_>,
        extent: ExtentId,
        (since, from): &Position,
        now: Timestamp,
        scan: &mut ExpiryScan,
    ) -> Result<Position, DataError> {
        let store = self.store();
        let (start, end) = (keys::meta_expiry(extent, *since, from), RowKind::Expiries.end(extent.0));
        let mut marks = self.expiry_marks(snapshot, &start, &end);
        marks.seek(&start);
        let mut passed = 0;
        loop {
            let found = marks.row().map(|(mark, _)| mark);
            let stop = if found.is_none() { store.checked(marks.stop_key())? } else { None };
            let Some(mark) = found.or(stop.as_deref()) else { return Ok(END) };
            let (expires, key) = decode(mark)?;
            if expires > now || scan.is_full() || passed >= scan.limits.passed {
                return Ok((expires, Bytes::copy_from_slice(key)));
            }
            if let Some(stop) = stop {
                passed += SKIPPED_PER_MOVE_MAX;
                marks.seek(&stop);
            } else {
                // After a split, other shards share the extent.
                if self.range().contains(key) && self.areas().of(key) == extent {
                    scan.key_bytes += key.len();
                    scan.keys.push((expires, Bytes::copy_from_slice(key)));
                } else {
                    passed += 1;
                }
                marks.step();
            }
            scan.passed = scan.passed.max(passed);
        }
    }
}

fn decode(mark: &[u8]) -> Result<(Timestamp, &[u8]), DataError> {
    keys::decode_expiry(mark).ok_or_else(|| damaged("key in the expiry index"))
}
