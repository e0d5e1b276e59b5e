//! Checks Election Safety: every leader is elected by a majority whose votes are on disk, so of two leaders one
//! supersedes the other.
//!
//! openraft orders leaders by term and replica, as Paxos orders ballots. A term may therefore have two leaders, and the
//! one with the higher replica id is the later. The voters come from the candidate's log, so the check accepts a
//! majority of any membership that was ever written.

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::ids::ShardId;
use kv_raft::types::Vote;

use super::Verdict;
use super::committed_on_quorum::CommittedOnQuorum;
use super::disks::{Disk, Disks};

/// The shard, term and replica of every elected leader.
#[derive(Debug, Default)]
pub(super) struct ElectionSafety(BTreeSet<(ShardId, u64, u64)>);

impl ElectionSafety {
    /// The number of elected leaders.
    pub(super) fn count(&self) -> usize {
        self.0.len()
    }

    /// The number of elected leaders of each shard.
    pub(super) fn counts(&self) -> BTreeMap<ShardId, u64> {
        let mut counts = BTreeMap::new();
        for (shard, ..) in &self.0 {
            *counts.entry(*shard).or_default() += 1;
        }
        counts
    }

    /// Checks a vote that a replica has saved.
    pub(super) fn voted(&mut self, shard: ShardId, vote: &Vote, commits: &CommittedOnQuorum, disks: &Disks) -> Verdict {
        if !vote.committed || !self.0.insert((shard, vote.leader_id.term, vote.leader_id.node_id)) {
            return Ok(());
        }
        let granted = |disk: &Disk| disk.voted_for(vote);
        let elected = |joint: &Vec<BTreeSet<u64>>| {
            joint.iter().all(|voters| {
                let votes = voters.iter().filter(|id| disks.of(shard, **id).any(granted)).count();
                votes * 2 > voters.len()
            })
        };
        let mut memberships = commits.memberships(shard).peekable();
        // The first leader of a shard is elected before anything is written.
        if memberships.peek().is_none() || memberships.any(elected) {
            return Ok(());
        }
        Err(format!("{vote} leads, and no majority has that vote on disk"))
    }
}
