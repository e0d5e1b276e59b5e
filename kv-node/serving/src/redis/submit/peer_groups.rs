//! Starts the job batches for one peer together, so that they share a message in each direction.
//!
//! Each shard queue has one batch in flight. On their own, the queues of a peer's shards would drift apart, and every
//! batch would cost two system calls.
//!
//! Invariants: nothing waits on a node with few unfinished jobs; a slow shard delays its peer's other shards once, and
//! for at most [`HOLD_MAX`].
//!
//! Not here: when a group closes and ends (kv-raft, `grouping`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kv_proto::ids::NodeId;
use kv_raft::grouping::Grouping;
use parking_lot::Mutex;

use crate::redis::peer_stream::HOLD_MAX;

/// The groups of batches that this node forwards.
#[derive(Default)]
pub(super) struct PeerGroups(Mutex<BTreeMap<(NodeId, bool), Arc<Grouping>>>);

impl PeerGroups {
    /// Returns the groups of a peer. Reads have their own, because they wait for no disk.
    pub(super) fn of(&self, peer: NodeId, only_reads: bool) -> Arc<Grouping> {
        let new = || Arc::new(Grouping::new(HOLD_MAX, Duration::ZERO));
        Arc::clone(self.0.lock().entry((peer, only_reads)).or_insert_with(new))
    }
}
