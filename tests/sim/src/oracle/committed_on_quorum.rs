//! Checks quorum commit: an entry is committed only once a majority of its voters has it on disk, and no committed
//! entry is ever replaced.
//!
//! The voters are those of the last membership in the leader's log, which need not be committed, so the check accepts
//! any membership from the last committed one on. That membership need not be on any disk either: once a joint
//! configuration is committed, the leader uses its new half as soon as it has that in memory. Every quorum of the joint
//! configuration includes a majority of that half.

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::ids::ShardId;
use kv_raft::types::LogId;

use super::Verdict;
use super::disks::{Disk, Disks};

pub(super) type Joint = Vec<BTreeSet<u64>>;

/// The entries known to be committed in one shard, and its memberships.
#[derive(Debug, Default)]
struct Chain {
    committed: BTreeMap<u64, Commit>,
    memberships: BTreeMap<u64, Vec<(LogId, Joint)>>,
}

/// A committed entry.
#[derive(Clone, Copy, Debug)]
struct Commit {
    log_id: LogId,
    /// An entry of the leader that committed this entry, or of a later leader. A leader commits entries of earlier
    /// terms only together with an entry of its own.
    by: LogId,
}

/// The committed entries of every shard.
#[derive(Debug, Default)]
pub(super) struct CommittedOnQuorum(BTreeMap<ShardId, Chain>);

impl CommittedOnQuorum {
    /// Records a membership that a replica has appended.
    pub(super) fn membership(&mut self, shard: ShardId, log_id: LogId, joint: &[BTreeSet<u64>]) {
        let known = self.0.entry(shard).or_default().memberships.entry(log_id.index).or_default();
        if known.iter().all(|(known, _)| *known != log_id) {
            known.push((log_id, joint.to_vec()));
        }
    }

    /// Checks an entry that a replica considers committed.
    pub(super) fn committed(&mut self, shard: ShardId, log_id: LogId, disks: &Disks) -> Verdict {
        let chain = self.0.entry(shard).or_default();
        match chain.committed.get(&log_id.index) {
            Some(before) if before.log_id == log_id => return Ok(()),
            Some(before) => return Err(format!("both {} and {log_id} are committed", before.log_id)),
            None => {}
        }
        let next = chain.committed.range(log_id.index..).next().map(|(_, next)| next.by);
        chain.committed.insert(log_id.index, Commit { log_id, by: next.unwrap_or(log_id) });
        if next.is_some() {
            // A later entry was on a majority, and by Log Matching those logs contain this entry too.
            return Ok(());
        }
        let has = |replica: &u64| disks.of(shard, *replica).any(|disk| disk.has(log_id));
        let Some(voters) = self.lacks_quorum(shard, log_id.index, has) else { return Ok(()) };
        Err(format!("{log_id} is committed, but no majority of {voters:?} has it on disk"))
    }

    /// Returns the sets of voters that may have committed the entry at `index`, unless the replicas for which `has` is
    /// true are a quorum.
    pub(super) fn lacks_quorum(&self, shard: ShardId, index: u64, has: impl Fn(&u64) -> bool) -> Option<Joint> {
        let majority = |voters: &BTreeSet<u64>| voters.iter().filter(|id| has(id)).count() * 2 > voters.len();
        let candidates = self.0.get(&shard)?.candidates(index);
        let has_quorum = candidates.is_empty() || candidates.iter().any(|voters| voters.iter().all(majority));
        (!has_quorum).then(|| candidates.concat())
    }

    /// The last entry that is known to be committed.
    pub(super) fn last(&self, shard: ShardId) -> Option<LogId> {
        self.0.get(&shard)?.committed.last_key_value().map(|(_, commit)| commit.log_id)
    }

    /// Whether the last committed membership is a joint configuration.
    pub(super) fn is_joint(&self, shard: ShardId) -> bool {
        let committed = self.0.get(&shard).and_then(|chain| chain.committed_membership(u64::MAX));
        committed.is_some_and(|(_, joint)| joint.len() > 1)
    }

    /// Every membership that was ever appended.
    pub(super) fn memberships(&self, shard: ShardId) -> impl Iterator<Item = &Joint> {
        let known = self.0.get(&shard).into_iter().flat_map(|chain| chain.memberships.values());
        known.flatten().map(|(_, joint)| joint)
    }

    /// The effective membership of a replica with this disk.
    pub(super) fn membership_on(&self, shard: ShardId, disk: &Disk) -> Option<&Joint> {
        let known = self.0.get(&shard)?.memberships.values().rev().flatten();
        known.into_iter().find(|(log_id, _)| disk.has(*log_id)).map(|(_, joint)| joint)
    }

    /// Checks that truncating a log at `from` removes no committed entry.
    pub(super) fn may_truncate(&self, shard: ShardId, from: u64, disk: &Disk) -> Verdict {
        let lost = self.after(shard, from).map(|commit| commit.log_id).find(|log_id| disk.keeps(*log_id));
        lost.map_or(Ok(()), |lost| Err(format!("{lost} is committed and was truncated")))
    }

    /// The entries that a leader with this disk must have: all that were committed before its election.
    pub(super) fn owed(&self, shard: ShardId, disk: &Disk) -> impl Iterator<Item = LogId> {
        self.after(shard, 0).filter(|commit| disk.is_after(commit.by)).map(|commit| commit.log_id)
    }

    /// The entries known to be committed from an index on.
    fn after(&self, shard: ShardId, from: u64) -> impl Iterator<Item = &Commit> {
        self.0.get(&shard).into_iter().flat_map(move |chain| chain.committed.range(from..).map(|(_, commit)| commit))
    }
}

impl Chain {
    /// The last membership up to an index that is known to be committed, with its own index.
    fn committed_membership(&self, index: u64) -> Option<(u64, &[BTreeSet<u64>])> {
        let is_committed =
            |log_id: &LogId| self.committed.get(&log_id.index).is_some_and(|commit| commit.log_id == *log_id);
        self.memberships.range(..=index).rev().find_map(|(at, known)| {
            known.iter().find(|(log_id, _)| is_committed(log_id)).map(|(_, joint)| (*at, joint.as_slice()))
        })
    }

    /// The memberships an entry may have been committed under.
    fn candidates(&self, index: u64) -> Vec<&[BTreeSet<u64>]> {
        let committed = self.committed_membership(index);
        let from = committed.map_or(0, |(at, _)| at + 1);
        let later =
            self.memberships.range(from..).flat_map(|(_, known)| known.iter().map(|(_, joint)| joint.as_slice()));
        let last_part = committed.and_then(|(_, joint)| joint.chunks(1).next_back());
        committed.map(|(_, joint)| joint).into_iter().chain(last_part).chain(later).collect()
    }
}
