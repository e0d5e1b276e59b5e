//! The leader's in-memory index of a shard's leases and of the keys that are attached to leases.
//!
//! On disk, these keys are in the expiry index under one reserved timestamp. A new leader loads them once and then
//! tracks applied writes, so monitoring leases needs no disk reads.
//!
//! Invariants: once loaded, the index contains every such key and no deleted key.
//!
//! Not here: deciding that a lease has ended (`state_machine::decide`); proposing the deletions (`replica::leases`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_proto::ids::LeaseId;
use parking_lot::Mutex;

use super::error::DataError;
use super::keys;
use super::layout::parts::RowKind;
use super::options::Table;
use super::read::ReadView;
use super::rows::{damaged, read_version};
use crate::command::{LEASED, Lifetime, NO_OWNER};

/// A shard's leases and attached keys. It is `None` on followers, and on a leader that has not started loading it.
#[derive(Debug, Default)]
pub(crate) struct LeaseIndex(Mutex<Option<LeaseMaps>>);

#[derive(Debug, Default)]
struct LeaseMaps {
    /// When each lease ends, by the session clock.
    leases: BTreeMap<Bytes, u64>,
    /// The lease of each attached key.
    with: BTreeMap<Bytes, LeaseId>,
    /// The keys attached to each lease. The lease itself may be in another shard.
    kept: BTreeMap<LeaseId, BTreeSet<Bytes>>,
    /// The keys written or deleted during the initial load.
    meanwhile: Option<BTreeSet<Bytes>>,
}

impl LeaseMaps {
    fn came(&mut self, key: Bytes, ends: Lifetime) {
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
            Lifetime::Lease { until, .. } => {
                self.leases.insert(key, until);
            }
            Lifetime::With(lease) => {
                self.kept.entry(lease).or_default().insert(key.clone());
                self.with.insert(key, lease);
            }
            Lifetime::Never | Lifetime::At(_) => {}
        }
    }
}

impl LeaseIndex {
    /// Records the new expiry of each key.
    pub(crate) fn came(&self, keys: Vec<(Bytes, Lifetime)>) {
        if keys.is_empty() {
            return;
        }
        if let Some(known) = self.0.lock().as_mut() {
            keys.into_iter().for_each(|(key, ends)| known.came(key, ends));
        }
    }

    /// Starts tracking writes. The caller then loads the existing keys and passes them to [`LeaseIndex::found`].
    pub(crate) fn begin(&self) {
        *self.0.lock() = Some(LeaseMaps { meanwhile: Some(BTreeSet::new()), ..LeaseMaps::default() });
    }

    /// Adds the keys loaded since [`LeaseIndex::begin`]. Writes tracked during the load take precedence.
    pub(crate) fn found(&self, keys: Vec<(Bytes, Lifetime)>) {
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

    /// Whether the index exists, and has neither a lease nor an attached key.
    pub(crate) fn is_known_to_be_empty(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|known| known.leases.is_empty() && known.kept.is_empty())
    }

    /// Discards the index, so that it is reloaded after a change of leader or range.
    pub(crate) fn forget(&self) {
        *self.0.lock() = None;
    }

    /// Whether there is a lease.
    pub(crate) fn has_leases(&self) -> bool {
        self.0.lock().as_ref().is_some_and(|known| !known.leases.is_empty())
    }

    /// Returns the leases that have expired at the session time `lived`.
    pub(crate) fn ended(&self, lived: u64) -> Vec<Bytes> {
        let known = self.0.lock();
        let leases = known.iter().flat_map(|known| &known.leases);
        leases.filter(|(_, until)| **until <= lived).map(|(key, _)| key.clone()).collect()
    }

    /// Returns the leases that have keys in this shard.
    pub(crate) fn keeping(&self) -> Vec<LeaseId> {
        self.0.lock().as_ref().map(|known| known.kept.keys().copied().collect()).unwrap_or_default()
    }

    /// Returns those of `leases` that have keys here, in a time that grows with the smaller of the two sets.
    pub(crate) fn keeping_among(&self, leases: &BTreeSet<LeaseId>) -> Vec<LeaseId> {
        let known = self.0.lock();
        let Some(LeaseMaps { kept, .. }) = known.as_ref() else { return Vec::new() };
        if kept.len() < leases.len() {
            kept.keys().filter(|lease| leases.contains(lease)).copied().collect()
        } else {
            leases.iter().filter(|lease| kept.contains_key(lease)).copied().collect()
        }
    }

    /// Returns the keys attached to `lease`.
    pub(crate) fn kept(&self, lease: LeaseId) -> Vec<Bytes> {
        let known = self.0.lock();
        known.iter().filter_map(|known| known.kept.get(&lease)).flatten().cloned().collect()
    }
}

impl ReadView {
    /// Loads all leases and attached keys. A stale index entry is reported as an expired lease. Blocking.
    pub(crate) fn leased(&self) -> Result<Vec<(Bytes, Lifetime)>, DataError> {
        let snapshot = self.snapshot()?;
        let mut leased = Vec::new();
        for extent in self.areas().extents() {
            let start = keys::meta_expiry(extent, LEASED, &[]);
            let mut marks = self.store().scan_at(&snapshot, Table::Meta, &start, RowKind::Expiries.end(extent.0));
            while let Some((mark, _)) = marks.row()? {
                let (_, key) = keys::decode_expiry(mark).ok_or_else(|| damaged("key in the expiry index"))?;
                if self.range().contains(key) && self.areas().of(key) == extent {
                    leased.push((Bytes::copy_from_slice(key), self.ends_by_lease(&snapshot, key)?));
                }
                marks.advance();
            }
        }
        Ok(leased)
    }

    fn ends_by_lease(&self, snapshot: &rocksdb::Snapshot<'_>, key: &[u8]) -> Result<Lifetime, DataError> {
        let latest = keys::latest(self.areas().of(key), key);
        let row = self.store().checked(snapshot.get_pinned_cf(self.store().table(Table::Latest), latest))?;
        let ends = row.map(|row| read_version(&row).map(|(stamp, _)| stamp.ends)).transpose()?;
        Ok(ends.filter(|ends| ends.marked() == Some(LEASED)).unwrap_or(Lifetime::Lease { until: 0, owner: NO_OWNER }))
    }
}
