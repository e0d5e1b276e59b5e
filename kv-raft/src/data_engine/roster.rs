//! Creates and destroys the node's replicas.
//!
//! A split creates its child, and a node that is behind may also create that replica, empty, from the catalog. Only one of
//! the two may succeed: an empty replica would not match the child's log, and the node could never start again.
//!
//! Not here: the rows of a split child (`state_machine::split`).

use std::sync::Arc;
use std::time::Duration;

use kv_proto::ids::{ReplicaId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use rocksdb::WriteBatch;

use super::rows::damaged;
use super::session_clock::SessionClock;
use super::{
    Areas, CreateError, DataEngine, DataError, IdlePeriods, InheritedChanges, LocalReplicaState, PinnedSnapshots,
    Progress, ReplicaRecord, Table, keys,
};
use crate::failpoint;
use crate::types::StoredMembership;

/// The parameters of a new replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NewReplica {
    /// Its shard.
    pub shard: ShardId,
    /// Its id.
    pub replica: ReplicaId,
    /// The encoded keys it holds.
    pub range: KeyRange,
    /// The version of the range.
    pub range_epoch: u64,
    /// How long overwritten versions stay readable; zero keeps none.
    pub retention: Duration,
    /// Whether the shard belongs to an etcd keyspace, whose retention is never zero.
    pub counts_revisions: bool,
}

impl DataEngine {
    /// Creates an empty replica; it is durable when this returns. Blocking.
    pub fn create(&self, new: NewReplica) -> Result<ReplicaRecord, CreateError> {
        let NewReplica { shard, replica, range, range_epoch, retention, counts_revisions } = new;
        failpoint!("data.create");
        let _roster = self.0.roster.lock();
        if let Some(present) = self.0.replica_states.read().get(&shard) {
            return Err(CreateError::Exists { shard, replica: present.replica });
        }
        if let Some(destroyed) = self.tombstone(shard)?.filter(|destroyed| replica <= *destroyed) {
            return Err(CreateError::Destroyed { shard, replica, destroyed });
        }
        let (extent, journal) = self.0.extents.allot(&self.0.store)?;
        let progress = Progress {
            areas: Areas::one(extent, &range),
            journal,
            range,
            range_epoch,
            frozen: false,
            frozen_at: None,
            split_origin: None,
            last_split: None,
            applied: None,
            membership: Arc::new(StoredMembership::default()),
            last_commit: Timestamp(0),
            last_change: Timestamp(0),
            safepoint: Timestamp(0),
            session_clock: SessionClock::default(),
            pins: PinnedSnapshots::default(),
            inherited: InheritedChanges::default(),
            joined_at: Timestamp(0),
            merges: Arc::default(),
            idle_periods: IdlePeriods::default(),
            revisions: counts_revisions.then_some(super::Revisions::NEW),
        };
        let replica_state = Arc::new(LocalReplicaState::new(shard, replica, retention, progress));
        replica_state.key_index.load(&self.0.store, &replica_state.progress())?;
        let mut batch = WriteBatch::default();
        replica_state.put_rows(&self.0.store, &replica_state.progress(), &mut batch);
        self.0.store.write(batch)?;
        self.0.store.flush()?;
        failpoint!("data.created");
        let record = replica_state.record();
        self.0.replica_states.write().insert(shard, replica_state);
        Ok(record)
    }

    /// Durably replaces the replica with a tombstone. Its data is deleted after the last reader finishes. Blocking.
    pub fn destroy(&self, shard: ShardId) -> Result<(), DataError> {
        let _roster = self.0.roster.lock();
        let replica_state = self.replica_state(shard)?;
        let destroyed =
            self.tombstone(shard)?.map_or(replica_state.replica, |before| before.max(replica_state.replica));
        let mut writer = replica_state.writer();
        // Drain the write buffer for remaining readers, and so that it is not written after the tombstone.
        replica_state.write_out(&self.0.store)?;
        let meta = self.0.store.table(Table::Meta);
        let mut batch = WriteBatch::default();
        batch.put_cf(meta, keys::meta_tombstone(shard), destroyed.0.to_be_bytes());
        batch.delete_cf(meta, keys::meta_record(shard));
        batch.delete_cf(meta, keys::meta_applied(shard));
        batch.delete_cf(meta, keys::meta_membership(shard));
        batch.delete_cf(meta, keys::meta_quarantine(shard));
        self.0.store.write(batch)?;
        failpoint!("data.destroy");
        writer.destroyed = true;
        replica_state.change_buffer.end();
        drop(writer);
        self.0.store.flush()?;
        failpoint!("data.destroyed");
        self.0.replica_states.write().remove(&shard);
        replica_state.key_index.unload();
        drop(replica_state);
        self.collect_extents()
    }

    /// Returns whether this or a later replica of the shard was destroyed on this node.
    pub(crate) fn was_destroyed(&self, shard: ShardId, replica: ReplicaId) -> Result<bool, DataError> {
        Ok(self.tombstone(shard)?.is_some_and(|destroyed| replica <= destroyed))
    }

    /// Returns the highest replica id of the shard that was destroyed on this node.
    pub(crate) fn tombstone(&self, shard: ShardId) -> Result<Option<ReplicaId>, DataError> {
        let store = &self.0.store;
        let row = store.checked(store.db().get_cf(store.table(Table::Meta), keys::meta_tombstone(shard)))?;
        let decode = |row: Vec<u8>| row.as_slice().try_into().map(u64::from_be_bytes).map_err(|_| damaged("tombstone"));
        row.map(decode).transpose().map(|id| id.map(ReplicaId))
    }

    /// Returns the lock that serializes the creation and destruction of replicas. Take it before a replica's writer lock.
    pub(crate) fn roster(&self) -> &Mutex<()> {
        &self.0.roster
    }

    /// Registers a replica that a local split created. The caller has held [`Self::roster`] since it found none.
    pub(crate) fn adopt(&self, child: LocalReplicaState) {
        self.0.replica_states.write().insert(child.shard, Arc::new(child));
    }
}
