//! What a node's departure needs, for the planner that decides on a drain and for the doctor that suggests one.

use crate::pb::admin::v1::{Node, NodeState};

impl Node {
    /// Returns whether the node can leave only when other nodes have taken all its replicas.
    #[must_use]
    pub fn awaits_targets(&self) -> bool {
        self.state() == NodeState::Lost || (self.state() == NodeState::Draining && !self.drain_forced)
    }
}
