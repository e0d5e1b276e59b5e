//! This node's cache of each shard's Raft leader, used to route requests.
//!
//! Invariants: an entry is replaced only by one with the same or a higher term, so delayed updates are harmless.
//! Entries are hints: only the leader itself knows that it leads. After a leader is forgotten, all nodes are asked for
//! complete reports.
//!
//! Not here: local replicas, which track their own leader (`cluster::host`).

use std::collections::HashMap;

use kv_proto::ids::{NodeId, ShardId};
use kv_proto::pb::raft::v1::LedShard;
use parking_lot::{Mutex, RwLock};

/// A leader and the term it leads in.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderRecord {
    /// Raft term; 0 if only a hint without a term was given.
    pub term: u64,
    /// The node of the leading replica.
    pub node: NodeId,
}

/// Shard -> leader; shared, cheap to read.
#[derive(Debug, Default)]
pub struct Leaders {
    table: RwLock<HashMap<ShardId, LeaderRecord>>,
    /// The version of each node's last complete report.
    versions: Mutex<HashMap<NodeId, u64>>,
}

impl Leaders {
    /// Returns the shard's last known leader.
    #[must_use]
    #[inline]
    pub fn leader(&self, shard: ShardId) -> Option<LeaderRecord> {
        self.table.read().get(&shard).copied()
    }

    /// Records a leader, unless one with a higher term is known.
    pub fn learn(&self, shard: ShardId, record: LeaderRecord) {
        if self.leader(shard).is_some_and(|known| known == record || known.term > record.term) {
            return;
        }
        let mut table = self.table.write();
        let entry = table.entry(shard).or_insert(record);
        if entry.term <= record.term {
            *entry = record;
        }
    }

    /// Returns the version with which to ask a node for a report, so that it can omit the leaders that are known.
    #[must_use]
    pub fn version(&self, node: NodeId) -> u64 {
        self.versions.lock().get(&node).copied().unwrap_or(0)
    }

    /// Records a node's report. It is complete if its `version` differs from the one that was `asked` with.
    pub fn learn_report(&self, node: NodeId, asked: u64, version: u64, led: &[LedShard]) {
        // The version comes first, so that a concurrent `forget` of one of these leaders resets it.
        if version != asked {
            self.versions.lock().insert(node, version);
        }
        for led in led {
            self.learn(ShardId(led.shard_id), LeaderRecord { term: led.term, node: NodeId(led.leader_node_id) });
        }
    }

    /// Forgets a leader that turned out not to lead, unless something newer is known by now.
    pub fn forget(&self, shard: ShardId, node: NodeId) {
        let mut table = self.table.write();
        if table.get(&shard).is_some_and(|known| known.node == node) {
            table.remove(&shard);
            self.versions.lock().clear();
        }
    }

    /// Drops shards that no longer exist.
    pub fn retain(&self, exists: impl Fn(ShardId) -> bool) {
        self.table.write().retain(|shard, _| exists(*shard));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leader_report_of_an_older_term_changes_nothing() {
        let leaders = Leaders::default();
        leaders.learn(ShardId(7), LeaderRecord { term: 5, node: NodeId(2) });
        leaders.learn(ShardId(7), LeaderRecord { term: 4, node: NodeId(3) });
        assert_eq!(leaders.leader(ShardId(7)).unwrap().node, NodeId(2));
        leaders.learn(ShardId(7), LeaderRecord { term: 6, node: NodeId(1) });
        assert_eq!(leaders.leader(ShardId(7)).unwrap().node, NodeId(1));
    }

    #[test]
    fn a_forgotten_leader_makes_the_next_reports_complete() {
        let leaders = Leaders::default();
        let node = NodeId(2);
        leaders.learn_report(node, 0, 40, &[LedShard { shard_id: 7, term: 5, leader_node_id: 2 }]);
        leaders.forget(ShardId(7), NodeId(3));
        assert_eq!(leaders.version(node), 40, "another node was the leader");
        leaders.forget(ShardId(7), node);
        assert_eq!(leaders.version(node), 0);
        leaders.learn_report(node, 40, 40, &[]);
        assert_eq!(leaders.version(node), 0, "a partial report that was requested earlier lacks the leader");
    }
}
