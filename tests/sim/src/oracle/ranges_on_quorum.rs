//! Checks that every committed write stays on a majority of disks, whichever shard holds its key.
//!
//! A shard answers for its range until another shard has absorbed all of it. Until then, a majority of its voters must
//! hold its rows and its last committed entry. A shard that a split created has no log from which its first rows could
//! be rebuilt. Its voter therefore holds them either in a replica that is not empty, or in the parent's replica
//! together with the split entry that has yet to be applied.
//!
//! Invariants: a replica on a disk that the simulation has lost counts as holding everything.
//!
//! Not here: the quorum at the moment of a commit (`committed_on_quorum`); deleted keyspaces (world).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_raft::admin_command::AdminCommand;
use kv_raft::types::LogId;

use super::committed_on_quorum::CommittedOnQuorum;
use super::disks::{Disk, Disks, Rows};
use super::{BIRTH, Verdict};

/// Keys that are on too few disks. That is a violation unless their keyspace was deleted.
pub(crate) struct Loss {
    pub(crate) range: KeyRange,
    pub(crate) message: String,
}

/// The split that created a shard.
#[derive(Clone, Copy, Debug)]
struct Origin {
    parent: ShardId,
    entry: LogId,
}

/// The newest state of a shard that any replica has applied.
#[derive(Debug)]
struct Shard {
    range: KeyRange,
    /// The index of the entry that set `range`.
    index: u64,
    origin: Option<Origin>,
    /// Whether another shard has absorbed all of its keys.
    is_absorbed: bool,
}

/// The ranges of all shards.
#[derive(Debug, Default)]
pub(super) struct RangesOnQuorum {
    shards: BTreeMap<ShardId, Shard>,
    /// The replicas on lost disks.
    excused: BTreeSet<(ShardId, u64)>,
}

impl RangesOnQuorum {
    pub(super) fn excuse(&mut self, node: usize, disks: &Disks) {
        self.excused.extend(disks.on(node).filter_map(|(shard, disk)| Some((shard, disk.holder()?))));
    }

    /// Records the state that a replica has loaded.
    pub(super) fn loaded(&mut self, node: usize, shard: ShardId, range: &KeyRange, disks: &mut Disks) {
        let first = || Shard { range: range.clone(), index: 0, origin: None, is_absorbed: false };
        self.shards.entry(shard).or_insert_with(first);
        // A flush is atomic, so a crash that has undone a split in the parent has also undone the child.
        let parent = disks.disk(node, shard);
        let (replica, applied) = (parent.holder(), parent.applied);
        for (child, origin) in self.children(shard) {
            if let Some(disk) = disks.get_mut(node, child)
                && disk.rows == Rows::Split
                && disk.holder() == replica
                && applied < Some(origin.entry)
            {
                disk.rows = Rows::Missing;
            }
        }
    }

    /// Records an entry that may have changed a range, and checks that keys leave a shard only for another one.
    pub(super) fn reshaped(
        &mut self,
        shard: ShardId,
        entry: LogId,
        admin: &AdminCommand,
        [before, after]: [&KeyRange; 2],
    ) -> Verdict {
        let Some(known) = self.shards.get_mut(&shard).filter(|known| before != after && known.index < entry.index)
        else {
            return Ok(());
        };
        (known.range, known.index) = (after.clone(), entry.index);
        let mut others = self.shards.iter_mut().filter(|(other, known)| **other != shard && !known.is_absorbed);
        if let AdminCommand::Split(split) | AdminCommand::SplitWithJournal(split) = admin {
            let range =
                KeyRange::new(after.end().clone(), before.end().clone()).ok_or("a split has widened a range")?;
            let origin = Some(Origin { parent: shard, entry });
            self.shards.insert(ShardId(split.child), Shard { range, index: 0, origin, is_absorbed: false });
        } else if let Some(dropped) = KeyRange::new(before.start().clone(), after.start().clone())
            && before.start() != after.start()
        {
            if !others.any(|(_, other)| other.range.covers(&dropped)) {
                return Err(format!("a shard has dropped keys that no other shard has absorbed: {dropped:?}"));
            }
        } else {
            others.for_each(|(_, other)| other.is_absorbed = after.covers(&other.range));
        }
        Ok(())
    }

    /// Checks a shard and the shards that were split off it, after one of its replicas may have lost something.
    pub(super) fn check(&self, shard: ShardId, commits: &CommittedOnQuorum, disks: &Disks) -> Option<Loss> {
        let mut children = self.children(shard);
        self.check_one(shard, commits, disks)
            .or_else(|| children.find_map(|(child, _)| self.check(child, commits, disks)))
    }

    fn check_one(&self, shard: ShardId, commits: &CommittedOnQuorum, disks: &Disks) -> Option<Loss> {
        let known = self.shards.get(&shard).filter(|known| !known.is_absorbed)?;
        let last = commits.last(shard).or(known.origin.map(|_| BIRTH))?;
        let holds = |replica: &u64| {
            let has_entry = |node| last == BIRTH || disks.get(node, shard).is_some_and(|disk| disk.has(last));
            self.is_excused(shard, *replica)
                || disks.nodes().any(|node| has_entry(node) && self.has_rows(node, shard, *replica, disks))
        };
        let voters = commits.lacks_quorum(shard, last.index, holds)?;
        let holders: BTreeSet<u64> = voters.iter().flatten().copied().filter(holds).collect();
        let what = match known.origin {
            Some(Origin { parent, .. }) if disks.was_never_destroyed(shard) => {
                format!("shard {shard} has lost the rows that it inherited from shard {parent}")
            }
            Some(_) | None => format!("shard {shard} has lost replicas, and no other shard has absorbed its keys"),
        };
        let message = format!("keys are on no majority of disks: {what}; of {voters:?}, only {holders:?} hold {last}");
        Some(Loss { range: known.range.clone(), message })
    }

    /// Whether a node has this replica with the rows that precede its log, or can create them by applying a split.
    fn has_rows(&self, node: usize, shard: ShardId, replica: u64, disks: &Disks) -> bool {
        let own = disks.get(node, shard).filter(|disk| disk.holder() == Some(replica));
        let Some(Origin { parent, entry }) = self.origin(shard) else { return own.is_some() };
        let will_split = |disk: &Disk| disk.keeps(entry) && disk.applied < Some(entry);
        match own.map_or(Rows::Missing, |disk| disk.rows) {
            Rows::Split | Rows::Stored => true,
            Rows::Empty => false,
            Rows::Missing => {
                disks.get(node, parent).is_some_and(will_split) && self.has_rows(node, parent, replica, disks)
            }
        }
    }

    fn is_excused(&self, shard: ShardId, replica: u64) -> bool {
        self.excused.contains(&(shard, replica))
            || self.origin(shard).is_some_and(|origin| self.is_excused(origin.parent, replica))
    }

    fn origin(&self, shard: ShardId) -> Option<Origin> {
        self.shards.get(&shard)?.origin
    }

    fn children(&self, parent: ShardId) -> impl Iterator<Item = (ShardId, Origin)> {
        let origins = self.shards.iter().filter_map(|(shard, known)| Some((*shard, known.origin?)));
        origins.filter(move |(_, origin)| origin.parent == parent)
    }
}
