//! Lets Redis jobs wait for the locks of a cross-shard transaction on their shard's leader.
//!
//! A transaction is acknowledged once it is prepared, so the client's next commands usually meet its locks. A round that
//! read past them would conflict, and a read would need a round.

use std::sync::Arc;

use bytes::Bytes;
use kv_node_state::router::Space;
use kv_raft::data_engine::ReadKeys;
use kv_raft::replica::Replica;
use kv_redis::node::ShardQueueId;
use kv_values::round::{JobBatch, read_keys};
use kv_values::rows::{head_key, keyspace};
use tokio::time::timeout;

use super::Executor;
use super::rows::LOCK_WAIT_MAX;

/// Further keys are not examined.
const KEYS_MAX: usize = 1024;

fn locked_keys(replica: &Replica, space: Space, job_batches: &[Arc<JobBatch>]) -> Vec<Bytes> {
    let keys = job_batches.iter().flat_map(|job_batch| &job_batch.jobs).flat_map(read_keys).take(KEYS_MAX);
    keys.map(|key| space.encode(&head_key(key))).filter(|key| replica.is_write_locked(key)).collect()
}

/// How a wait for locks has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LockWait {
    Unneeded,
    Ended,
    TimedOut,
}

impl Executor {
    /// Waits briefly for the transactions that write a key which these jobs read.
    pub(super) async fn await_locks(&self, queue_id: ShardQueueId, job_batches: &[Arc<JobBatch>]) -> LockWait {
        let replica = queue_id.shard.id().and_then(|shard| self.shared().host.replica(shard));
        let Some(replica) = replica.filter(|replica| !replica.is_unlocked() && replica.is_leader()) else {
            return LockWait::Unneeded;
        };
        let Ok(space) = self.databases.space(keyspace(queue_id.database)) else { return LockWait::Unneeded };
        let locked = locked_keys(&replica, space, job_batches);
        let locked: Vec<&[u8]> = locked.iter().map(AsRef::as_ref).collect();
        if locked.is_empty() {
            return LockWait::Unneeded;
        }
        let has_ended = timeout(LOCK_WAIT_MAX, replica.settled(ReadKeys::Keys(&locked), None)).await.is_ok();
        if has_ended { LockWait::Ended } else { LockWait::TimedOut }
    }
}
