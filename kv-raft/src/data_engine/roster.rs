//! Lets a split add its child to the node's replicas.
//!
//! A node that is behind may also create that replica, empty, from the catalog. Only one of the two may succeed: an empty
//! replica that replaced the child would not match the child's log, and the node could never start again.
//!
//! Not here: creating and destroying other replicas (`data_engine`).

use std::sync::Arc;

use parking_lot::Mutex;

use super::{DataEngine, LocalReplicaState};

impl DataEngine {
    /// Returns the lock that serializes the creation and destruction of replicas. Take it before a replica's writer lock.
    pub(crate) fn roster(&self) -> &Mutex<()> {
        &self.0.roster
    }

    /// Registers a replica that a local split created. The caller has held [`Self::roster`] since it found none.
    pub(crate) fn adopt(&self, child: LocalReplicaState) {
        self.0.replica_states.write().insert(child.shard, Arc::new(child));
    }
}
