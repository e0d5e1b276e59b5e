//! Checks that a replica claims leadership only for a term in which its current process was elected. A committed vote
//! that it recovers from disk was won by an earlier process, and does not count.

use std::collections::BTreeMap;

use kv_proto::ids::ShardId;
use kv_raft::types::Vote;

use super::Verdict;

/// The term of each replica's last election, by node and shard. A restart clears the entry.
#[derive(Debug, Default)]
pub(super) struct Leadership(BTreeMap<(usize, ShardId), u64>);

impl Leadership {
    /// Records that a new process has recovered the log of a shard.
    pub(super) fn began(&mut self, node: usize, shard: ShardId) {
        self.0.remove(&(node, shard));
    }

    /// Records a vote that this replica has saved.
    pub(super) fn voted(&mut self, node: usize, shard: ShardId, replica: Option<u64>, vote: &Vote) {
        if vote.committed && replica == Some(vote.leader_id.node_id) {
            self.0.insert((node, shard), vote.leader_id.term);
        }
    }

    /// Checks a replica's claim to lead in `term`.
    pub(super) fn leads(&self, node: usize, shard: ShardId, term: u64) -> Verdict {
        match self.0.get(&(node, shard)) {
            Some(elected) if *elected == term => Ok(()),
            elected => Err(format!("the replica claims to lead in term {term}, but was elected for {elected:?}")),
        }
    }
}
