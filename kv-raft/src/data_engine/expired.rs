//! Finds expired keys that are still stored, using an index that is sorted by expiry time.
//!
//! A scan has to skip deleted index entries until RocksDB compacts them, so each scan starts at the first live entry of
//! the previous scan.
//!
//! Invariants: [`NextExpiry::is_due`] is true whenever an index entry is due.
//!
//! Not here: deciding that a key has expired (`state_machine::decide`); deleting it (`replica::expiry`).

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use rocksdb::ReadTier;

use super::error::DataError;
use super::keys;
use super::layout::parts::RowKind;
use super::options::Table;
use super::read::ReadView;
use super::rows::damaged;

/// A lower bound on a replica's next expiry time. It starts at zero, which forces an initial scan.
#[derive(Debug, Default)]
pub(crate) struct NextExpiry {
    due: AtomicU64,
    /// The earliest expiry added since the last scan.
    came: AtomicU64,
    /// The first index entry, apart from those added since the last scan.
    first: Mutex<(Timestamp, Bytes)>,
    /// The earliest expiry that the leader's last scan found overdue.
    pub(crate) overdue_since: Mutex<Option<Timestamp>>,
}

impl NextExpiry {
    /// Records the expiry time of a newly written key.
    pub(crate) fn came(&self, expires: Timestamp) {
        self.came.fetch_min(expires.0, Ordering::AcqRel);
        self.due.fetch_min(expires.0, Ordering::AcqRel);
    }

    /// Whether there may be a key that has expired.
    pub(crate) fn is_due(&self, now: Timestamp) -> bool {
        self.due.load(Ordering::Acquire) <= now.0
    }

    /// Starts a scan and returns its first index key. Expiries added from now on count for the next scan.
    fn begin(&self) -> (Timestamp, Bytes) {
        self.due.store(u64::MAX, Ordering::Release);
        let came = Timestamp(self.came.swap(u64::MAX, Ordering::AcqRel));
        let mut first = self.first.lock();
        if came <= first.0 {
            *first = (came, Bytes::new());
        }
        first.clone()
    }

    /// Records the first index entry that a scan found.
    fn found(&self, expires: Timestamp, key: Bytes) {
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
    pub(crate) fn expired(
        &self,
        now: Timestamp,
        most: usize,
        bytes_max: usize,
    ) -> Result<Vec<(Timestamp, Bytes)>, DataError> {
        let expiries = &self.replica_state().expiries;
        let (since, from) = expiries.begin();
        let snapshot = self.snapshot()?;
        let mut expired = Vec::new();
        let mut bytes = 0;
        let mut first: Option<(Timestamp, Bytes)> = None;
        for extent in self.areas().extents() {
            let start = keys::meta_expiry(extent, since, &from);
            let mut marks = self.store().scan_at(&snapshot, Table::Meta, &start, RowKind::Expiries.end(extent.0));
            while let Some((mark, _)) = marks.row()? {
                let (expires, key) = keys::decode_expiry(mark).ok_or_else(|| damaged("key in the expiry index"))?;
                let key = Bytes::copy_from_slice(key);
                // Skip the entries of other shards that share the extent after a split.
                if self.range().contains(&key) && self.areas().of(&key) == extent {
                    // The next scan must find the entry again unless it has been removed.
                    first = first.into_iter().chain([(expires, key.clone())]).min();
                    if expires > now || expired.len() >= most || bytes >= bytes_max {
                        break;
                    }
                    bytes += key.len();
                    expired.push((expires, key));
                }
                marks.advance();
            }
        }
        *expiries.overdue_since.lock() = first.as_ref().map(|(expires, _)| *expires).filter(|expires| *expires <= now);
        if let Some((expires, key)) = first {
            expiries.found(expires, key);
        }
        Ok(expired)
    }
}
