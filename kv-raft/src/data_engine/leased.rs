//! Keys that live by a lease: which there are, as the leader of their shard knows them.
//!
//! They are marked like keys that expire, all under one time. A leader reads the marks once, and hears of what is written since, so that
//! leases which are renewed cost no look at the disk.
//!
//! Invariants: once they are known none is missing, and none that was deleted is left.
//!
//! Not here: when a lease has ended (state machine, decide); having keys deleted (replica, leases).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_proto::ids::LeaseId;
use parking_lot::Mutex;
use rocksdb::ReadOptions;

use super::error::DataError;
use super::keys;
use super::layout::parts::Part;
use super::options::Table;
use super::read::ReadView;
use super::rows::{damaged, read_version};
use crate::command::{Ends, LEASED, NO_OWNER};

/// See the module. None while this replica does not lead, or has not looked yet.
#[derive(Debug, Default)]
pub(crate) struct Leased(Mutex<Option<Known>>);

#[derive(Debug, Default)]
struct Known {
    /// When each lease ends, by the session clock.
    leases: BTreeMap<Bytes, u64>,
    /// Of every other key the lease that it lives as long as, ...
    with: BTreeMap<Bytes, LeaseId>,
    /// ... and the other way round. The lease may be another shard's.
    kept: BTreeMap<LeaseId, BTreeSet<Bytes>>,
    /// Keys that were written or deleted while it is read what there was before.
    meanwhile: Option<BTreeSet<Bytes>>,
}

impl Known {
    fn came(&mut self, key: Bytes, ends: Ends) {
        if let Some(meanwhile) = &mut self.meanwhile {
            meanwhile.insert(key.clone());
        }
        self.leases.remove(&key);
        if let Some(before) = self.with.remove(&key)
            && let Some(kept) = self.kept.get_mut(&before)
        {
            kept.remove(&key);
            if kept.is_empty() {
                self.kept.remove(&before);
            }
        }
        match ends {
            Ends::Lease { until, .. } => {
                self.leases.insert(key, until);
            }
            Ends::With(lease) => {
                self.kept.entry(lease).or_default().insert(key.clone());
                self.with.insert(key, lease);
            }
            Ends::Never | Ends::At(_) => {}
        }
    }
}

impl Leased {
    /// These keys end so from now on, or are found to.
    pub(crate) fn came(&self, keys: Vec<(Bytes, Ends)>) {
        if keys.is_empty() {
            return;
        }
        if let Some(known) = self.0.lock().as_mut() {
            keys.into_iter().for_each(|(key, ends)| known.came(key, ends));
        }
    }

    /// What is written from now on is heard of; what was there before has to be read.
    pub(crate) fn begin(&self) {
        *self.0.lock() = Some(Known { meanwhile: Some(BTreeSet::new()), ..Known::default() });
    }

    /// What was read since [`Leased::begin`]. What was heard of meanwhile is newer.
    pub(crate) fn found(&self, keys: Vec<(Bytes, Ends)>) {
        let mut known = self.0.lock();
        let Some(known) = known.as_mut() else { return };
        let meanwhile = known.meanwhile.take().unwrap_or_default();
        for (key, ends) in keys.into_iter().filter(|(key, _)| !meanwhile.contains(key)) {
            known.came(key, ends);
        }
    }

    pub(crate) fn is_known(&self) -> bool {
        self.0.lock().is_some()
    }

    /// Whoever leads next, or holds other keys, looks again.
    pub(crate) fn forget(&self) {
        *self.0.lock() = None;
    }

    /// Whether there is a lease.
    pub(crate) fn has_leases(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|known| !known.leases.is_empty())
    }

    /// Leases that have ended when the session clock shows this.
    pub(crate) fn ended(&self, lived: u64) -> Vec<Bytes> {
        let known = self.0.lock();
        let leases = known.iter().flat_map(|known| &known.leases);
        leases.filter(|(_, until)| **until <= lived).map(|(key, _)| key.clone()).collect()
    }

    /// Leases that something here lives as long as.
    pub(crate) fn keeping(&self) -> Vec<LeaseId> {
        self.0.lock().as_ref().map(|known| known.kept.keys().copied().collect()).unwrap_or_default()
    }

    /// Returns those of `leases` that have keys here, in a time that grows with the smaller of the two sets.
    pub(crate) fn keeping_among(&self, leases: &BTreeSet<LeaseId>) -> Vec<LeaseId> {
        let known = self.0.lock();
        let Some(Known { kept, .. }) = known.as_ref() else { return Vec::new() };
        if kept.len() < leases.len() {
            kept.keys().filter(|lease| leases.contains(lease)).copied().collect()
        } else {
            leases.iter().filter(|lease| kept.contains_key(lease)).copied().collect()
        }
    }

    /// What lives as long as a lease.
    pub(crate) fn kept(&self, lease: LeaseId) -> Vec<Bytes> {
        let known = self.0.lock();
        known.iter().filter_map(|known| known.kept.get(&lease)).flatten().cloned().collect()
    }
}

impl ReadView {
    /// All keys that live by a lease. What has a mark and does not any more is told as a lease that has ended. Blocking.
    pub(crate) fn leased(&self) -> Result<Vec<(Bytes, Ends)>, DataError> {
        let (snapshot, mut leased) = (self.snapshot()?, Vec::new());
        for extent in self.areas().extents() {
            let mut options = ReadOptions::default();
            options.set_iterate_upper_bound(Part::Expiries.end(extent.0));
            let mut marks = snapshot.raw_iterator_cf_opt(self.store().table(Table::Meta), options);
            marks.seek(keys::meta_expiry(extent, LEASED, &[]));
            while let Some(mark) = marks.key() {
                let (_, key) = keys::decode_expiry(mark).ok_or_else(|| damaged("mark of a key that expires"))?;
                if self.range().contains(key) && self.areas().of(key) == extent {
                    leased.push((Bytes::copy_from_slice(key), self.ends_by_lease(&snapshot, key)?));
                }
                marks.next();
            }
            self.store().checked(marks.status())?;
        }
        Ok(leased)
    }

    fn ends_by_lease(&self, snapshot: &rocksdb::Snapshot<'_>, key: &[u8]) -> Result<Ends, DataError> {
        let latest = keys::latest(self.areas().of(key), key);
        let row = self.store().checked(snapshot.get_pinned_cf(self.store().table(Table::Latest), latest))?;
        let ends = row.map(|row| read_version(&row).map(|(stamp, _)| stamp.ends)).transpose()?;
        Ok(ends.filter(|ends| ends.marked() == Some(LEASED)).unwrap_or(Ends::Lease { until: 0, owner: NO_OWNER }))
    }
}
