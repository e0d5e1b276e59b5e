//! A watcher's handle on a change buffer, which keeps the buffer active.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use tokio::sync::watch;

use super::{ChangeBuffer, Changes, Gap};
use crate::data_engine::DataEngine;
use crate::data_engine::error::DataError;
use crate::data_engine::replica_state::LocalReplicaState;

/// A subscription to a replica's changes. They are buffered while it exists, and for a short time afterwards.
pub struct ChangeSubscription {
    shard: ShardId,
    /// Refers only to the buffer, so that a stalled watcher cannot keep the replica's data alive.
    change_buffer: Arc<ChangeBuffer>,
    news: watch::Receiver<u64>,
}

impl ChangeSubscription {
    fn new(replica_state: &LocalReplicaState) -> Self {
        let change_buffer = Arc::clone(&replica_state.change_buffer);
        change_buffer.followers.fetch_add(1, Ordering::AcqRel);
        Self { shard: replica_state.shard, news: change_buffer.news.subscribe(), change_buffer }
    }

    /// The replica's shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns the position of the last applied command, or in a frozen shard that of the last one before the freeze.
    #[must_use]
    pub fn reached(&self) -> Timestamp {
        self.change_buffer.state.lock().as_ref().map_or(Timestamp(0), |state| state.reached)
    }

    /// Returns about `bytes_max` of changes after a position. With a `range`, it fails only on gaps that affect that
    /// range.
    pub fn after(&self, position: Timestamp, range: Option<&KeyRange>, bytes_max: usize) -> Result<Changes, Gap> {
        self.change_buffer.after(position, range, bytes_max)
    }

    /// Fails if changes to the range after the position may be missing.
    pub fn knows(&self, position: Timestamp, range: &KeyRange) -> Result<(), Gap> {
        self.change_buffer.state.lock().as_ref().ok_or(Gap::Ended)?.check(Some(range), position)
    }

    /// Waits until the buffer has changed since the last call.
    pub async fn news(&mut self) {
        // Cannot fail, because `self` keeps the sender alive.
        let _ = self.news.changed().await;
    }
}

impl Clone for ChangeSubscription {
    fn clone(&self) -> Self {
        self.change_buffer.followers.fetch_add(1, Ordering::AcqRel);
        Self { shard: self.shard, change_buffer: Arc::clone(&self.change_buffer), news: self.news.clone() }
    }
}

impl Drop for ChangeSubscription {
    fn drop(&mut self) {
        let change_buffer = &self.change_buffer;
        if change_buffer.followers.fetch_sub(1, Ordering::AcqRel) == 1
            && let Some(state) = change_buffer.state.lock().as_mut()
        {
            state.left = Some(Instant::now());
        }
    }
}

impl DataEngine {
    /// Subscribes to a replica's future changes. Blocks until the current chunk is applied.
    pub fn follow(&self, shard: ShardId) -> Result<ChangeSubscription, DataError> {
        let replica_state = self.replica_state(shard)?;
        let follower = ChangeSubscription::new(&replica_state);
        self.keep_changes(&replica_state)?;
        Ok(follower)
    }

    /// Like [`DataEngine::follow`], but never blocks. Returns `None` unless the replica is already buffering.
    #[must_use]
    pub fn try_follow(&self, shard: ShardId) -> Option<ChangeSubscription> {
        let follower = ChangeSubscription::new(&*self.replica_state(shard).ok()?);
        let is_buffering = follower.change_buffer.state.lock().is_some();
        is_buffering.then_some(follower)
    }

    /// Buffers the changes of `shards` for a while, because their watchers on another node may fail over to this one.
    /// Blocking.
    pub fn expect_followers(&self, shards: impl IntoIterator<Item = ShardId>) {
        for shard in shards {
            // Skip shards without a local replica.
            if let Ok(replica_state) = self.replica_state(shard) {
                let _ = self.keep_changes(&replica_state);
            }
        }
    }

    fn keep_changes(&self, replica_state: &LocalReplicaState) -> Result<(), DataError> {
        let writer = replica_state.writer();
        if writer.destroyed {
            return Err(DataError::NotHeld(replica_state.shard));
        }
        replica_state.change_buffer.begin(self.store().change_buffer_budget(), &replica_state.progress());
        Ok(())
    }
}
