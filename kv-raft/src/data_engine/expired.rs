//! Keys that have expired and are still stored: finding them, and when to look.
//!
//! Marks lie in the order of their times. Those that were removed are walked over until they are compacted, so a look begins with the
//! first mark that the last one found.
//!
//! Invariants: while a mark is there whose time has come, [`NextExpiry::is_due`] says so.
//!
//! Not here: when a key has expired (state machine, decide); removing what is left of it (replica, expiry).

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use rocksdb::ReadOptions;

use super::error::DataError;
use super::keys;
use super::layout::parts::Part;
use super::options::Table;
use super::read::ReadView;
use super::rows::damaged;

/// When the next key of a replica expires, or earlier. At first nothing is known, so that the marks are looked at once.
#[derive(Debug, Default)]
pub(crate) struct NextExpiry {
    due: AtomicU64,
    /// The first of the marks that came since the last look.
    came: AtomicU64,
    /// There is no mark before this one but those that came since.
    first: Mutex<(Timestamp, Bytes)>,
}

impl NextExpiry {
    /// A key was written that expires then.
    pub(crate) fn came(&self, expires: Timestamp) {
        self.came.fetch_min(expires.0, Ordering::AcqRel);
        self.due.fetch_min(expires.0, Ordering::AcqRel);
    }

    /// Whether there may be a key that has expired.
    pub(crate) fn is_due(&self, now: Timestamp) -> bool {
        self.due.load(Ordering::Acquire) <= now.0
    }

    /// Where a look begins; what comes from now on counts for the next one.
    fn begin(&self) -> (Timestamp, Bytes) {
        self.due.store(u64::MAX, Ordering::Release);
        let came = Timestamp(self.came.swap(u64::MAX, Ordering::AcqRel));
        let mut first = self.first.lock();
        if came <= first.0 {
            *first = (came, Bytes::new());
        }
        first.clone()
    }

    /// The first mark that a look found.
    fn found(&self, expires: Timestamp, key: Bytes) {
        self.due.fetch_min(expires.0, Ordering::AcqRel);
        *self.first.lock() = (expires, key);
    }
}

impl ReadView {
    /// Whether a mark is that of what its key holds: a put that does not expire leaves the one before it behind. Blocking.
    pub(crate) fn is_marked(&self, key: &[u8], expires: Timestamp) -> bool {
        let row = self.latest_row(key, &ReadOptions::default());
        row.ok().flatten().flatten().is_some_and(|row| row.ends.at() == Some(expires))
    }

    /// The first keys that have expired by now, at most so many, each with the time since when. Blocking.
    pub(crate) fn expired(&self, now: Timestamp, most: usize) -> Result<Vec<(Timestamp, Bytes)>, DataError> {
        let expiries = &self.holding().expiries;
        let (since, from) = expiries.begin();
        let snapshot = self.snapshot()?;
        let mut expired = Vec::new();
        let mut first: Option<(Timestamp, Bytes)> = None;
        for extent in self.areas().extents() {
            let start = keys::meta_expiry(extent, since, &from);
            let mut options = ReadOptions::default();
            options.set_iterate_upper_bound(Part::Expiries.end(extent.0));
            let mut marks = snapshot.raw_iterator_cf_opt(self.store().table(Table::Meta), options);
            marks.seek(start);
            while let Some(mark) = marks.key() {
                let (expires, key) = keys::decode_expiry(mark).ok_or_else(|| damaged("mark of a key that expires"))?;
                let key = Bytes::copy_from_slice(key);
                // Others are of a shard that was cut off this one, or of the one that this was cut off.
                if self.range().contains(&key) && self.areas().of(&key) == extent {
                    // Until it is removed it is to be found again.
                    first = first.into_iter().chain([(expires, key.clone())]).min();
                    if expires > now || expired.len() >= most {
                        break;
                    }
                    expired.push((expires, key));
                }
                marks.next();
            }
            self.store().checked(marks.status())?;
        }
        if let Some((expires, key)) = first {
            expiries.found(expires, key);
        }
        Ok(expired)
    }
}
