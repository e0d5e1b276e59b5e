//! Estimates the size of the values that etcd calls delete without naming their keys: those of ranges and of leases. It
//! reads only headers, and counts all branches of a transaction.
//!
//! Invariants: an estimate never changes the result of a command; its work is bounded, however many calls it covers.
//!
//! Not here: keys that a command names (`footprint`); the estimate from the files of a large range
//! (`data_engine::etcd::large_deletion`).

use kv_proto::ids::{ExtentId, LeaseId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::pb::etcd::shard::Call;
use kv_proto::pb::etcd::shard::call::Kind;

use super::txn::{WORK_BYTES_MAX, WORK_KEYS_MAX, Work};
use crate::blocking::off_async_threads;
use crate::data_engine::{DataEngine, DataError, EtcdShard, LocalReplicaState, Store, Table, keys};
use crate::disk_space::account::CLAIM_BYTES_MIN;
use crate::state_machine::bounds::BATCH_VALUE_BYTES_MAX;

/// The most that the ordinary commands of one log entry delete.
const ENTRY_BYTES_MAX: usize = BATCH_VALUE_BYTES_MAX + WORK_BYTES_MAX;

/// The most keys that one estimate reads.
const VISITED_KEYS_MAX: usize = 2 * WORK_KEYS_MAX;

/// The estimate for the calls so far.
pub(crate) struct DeletedValues<'s> {
    store: &'s Store,
    replica_state: &'s LocalReplicaState,
    shard: EtcdShard,
    extent: ExtentId,
    visited_keys: usize,
    bytes: usize,
}

/// The keys of one range or lease, as far as an ordinary command deletes them.
#[derive(Default)]
struct Tally {
    work: Work,
    keys: usize,
    bytes: usize,
    is_too_large: bool,
}

impl Tally {
    fn add(&mut self, bytes: usize) {
        self.keys += 1;
        self.bytes += bytes;
        self.is_too_large = self.work.add(bytes).is_err();
    }
}

impl<'s> DeletedValues<'s> {
    /// Returns `None` outside etcd keyspaces, and if even deleting all keys would need no claim.
    pub(crate) fn new(store: &'s Store, replica_state: &'s LocalReplicaState) -> Option<Self> {
        let progress = replica_state.progress();
        let shard = EtcdShard::of(&progress)?;
        if shard.revisions.sizes.is_some_and(|sizes| sizes.is_live_below(CLAIM_BYTES_MIN)) {
            return None;
        }
        let extent = progress.areas.of(progress.range.start());
        Some(Self { store, replica_state, shard, extent, visited_keys: 0, bytes: 0 })
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes.min(ENTRY_BYTES_MAX)
    }

    /// Adds the ranges or the lease of a call. A range that is too large for an ordinary command counts only if
    /// `is_large_deletion`, because the shard otherwise refuses the call.
    pub(crate) fn add_call(&mut self, call: &Call, is_large_deletion: bool) -> Result<(), DataError> {
        match &call.kind {
            Some(Kind::Txn(txn)) => {
                for selection in txn.all_deleted_ranges() {
                    let Some(range) = self.shard.encode_range(selection) else { continue };
                    let tally = self.read(|values| values.tally_range(&range))?;
                    if is_large_deletion || !tally.is_too_large {
                        self.bytes += tally.bytes;
                    }
                }
                Ok(())
            }
            Some(Kind::Revoke(id)) => self.add_lease(LeaseId(id.cast_unsigned())),
            _ => Ok(()),
        }
    }

    /// Adds the keys of a lease, if the encoded key is that of a lease.
    pub(crate) fn add_deleted_key(&mut self, key: &[u8]) -> Result<(), DataError> {
        LeaseId::of_key(self.shard.decode(key)).map_or(Ok(()), |lease| self.add_lease(lease))
    }

    fn add_lease(&mut self, lease: LeaseId) -> Result<(), DataError> {
        let tally = self.read(|values| values.tally_lease(lease))?;
        self.bytes += tally.bytes;
        Ok(())
    }

    /// Takes a tally, unless the estimate has reached one of its limits.
    fn read(&mut self, take: impl FnOnce(&Self) -> Result<Tally, DataError>) -> Result<Tally, DataError> {
        if self.visited_keys >= VISITED_KEYS_MAX || self.bytes >= ENTRY_BYTES_MAX {
            return Ok(Tally::default());
        }
        let tally = off_async_threads(|| self.replica_state.write_out(self.store).and_then(|()| take(self)))?;
        self.visited_keys += tally.keys;
        Ok(tally)
    }

    fn tally_range(&self, range: &KeyRange) -> Result<Tally, DataError> {
        let (start, end) = keys::latest_range(self.extent, range);
        let mut stored = self.store.scan_headers(Table::Latest, &start, &end, false);
        let mut tally = Tally::default();
        while !tally.is_too_large
            && let Some((stored_key, header)) = stored.header()?
        {
            let key = stored_key.get(keys::ID_BYTES..).unwrap_or_default();
            tally.add(key.len() + if self.shard.is_visible(key) { header.value_bytes } else { 0 });
            stored.advance();
        }
        Ok(tally)
    }

    fn tally_lease(&self, lease: LeaseId) -> Result<Tally, DataError> {
        let (start, end) = keys::attachments_from(self.extent, lease, &[]);
        let mut stored = self.store.scan(Table::Meta, &start, &end);
        let mut tally = Tally::default();
        while !tally.is_too_large
            && let Some((row_key, _)) = stored.row()?
        {
            let key = keys::attached_key(row_key);
            // A leader estimates beside its state machine, which may have deleted the key since.
            let header = self.store.header(&keys::latest(self.extent, key))?;
            tally.add(key.len() + header.map_or(0, |header| header.value_bytes));
            stored.advance();
        }
        Ok(tally)
    }
}

impl DataEngine {
    /// Estimates the disk space for the old versions of the ranges or the lease that a call deletes. Blocking.
    pub fn call_disk_bytes(&self, shard: ShardId, call: &Call, is_large_deletion: bool) -> Result<u64, DataError> {
        if is_large_deletion && let Some(Kind::Txn(txn)) = &call.kind {
            // A small result may only mean that the values are not flushed yet.
            let bytes = self.deletion_disk_bytes(shard, txn);
            if bytes >= CLAIM_BYTES_MIN {
                return Ok(bytes);
            }
        }
        let replica_state = self.replica_state(shard)?;
        let Some(mut values) = DeletedValues::new(self.store(), &replica_state) else { return Ok(0) };
        values.add_call(call, is_large_deletion)?;
        Ok(values.bytes() as u64)
    }
}
