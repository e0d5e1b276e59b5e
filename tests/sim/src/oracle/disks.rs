//! Checks durability with a model of each disk, built from its writes: a node must recover exactly the modelled state
//! after a crash, and its vote must never decrease.

use std::collections::BTreeMap;

use kv_proto::ids::{ReplicaId, ShardId};
use kv_raft::types::{LogId, Vote};

use super::Verdict;

/// Where the rows of a replica come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Rows {
    /// The data engine does not have the replica.
    #[default]
    Missing,
    /// The replica was created without rows.
    Empty,
    /// A split on this node created the replica. A crash before the next flush undoes that.
    Split,
    /// The rows survive a crash.
    Stored,
}

/// One log on one disk, and the state of its replica.
#[derive(Clone, Debug, Default)]
pub(super) struct Disk {
    /// The id of the replica that owns the log.
    pub(super) replica: Option<u64>,
    /// The vote.
    vote: Option<Vote>,
    purged: Option<LogId>,
    /// The last entry of an installed snapshot, which supersedes all earlier entries even if the log still has them.
    installed: Option<LogId>,
    entries: BTreeMap<u64, LogId>,
    /// The id of the replica in the data engine, which may not have written to the log yet.
    loaded: Option<u64>,
    pub(super) rows: Rows,
    pub(super) applied: Option<LogId>,
}

impl Disk {
    /// The id of the replica, according to its data or its log.
    pub(super) fn holder(&self) -> Option<u64> {
        self.loaded.or(self.replica)
    }

    /// Records the state that the replica has loaded.
    pub(super) fn load(&mut self, replica: ReplicaId, applied: Option<LogId>) {
        (self.loaded, self.applied) = (Some(replica.0), applied);
        self.rows = match (applied, self.rows) {
            (None, _) => Rows::Empty,
            (Some(_), Rows::Split) => Rows::Split,
            (Some(_), Rows::Missing | Rows::Empty | Rows::Stored) => Rows::Stored,
        };
    }

    pub(super) fn install(&mut self, last: Option<LogId>) {
        (self.installed, self.applied, self.rows) = (last, last, Rows::Stored);
    }

    /// The last entry, or the last purged entry if the log is empty.
    pub(super) fn last(&self) -> Option<LogId> {
        self.entries.last_key_value().map(|(_, log_id)| *log_id).or(self.purged)
    }

    /// Whether the log has this entry, or a purge or snapshot covers its index.
    pub(super) fn has(&self, log_id: LogId) -> bool {
        self.purged.max(self.installed).is_some_and(|gone| gone.index >= log_id.index) || self.keeps(log_id)
    }

    /// Whether the log itself has this entry. A truncation cannot remove an entry that a snapshot has replaced.
    pub(super) fn keeps(&self, log_id: LogId) -> bool {
        self.entries.get(&log_id.index) == Some(&log_id)
    }

    pub(super) fn append(&mut self, log_id: LogId) -> Verdict {
        let last = self.last();
        if last.is_some_and(|last| last.index + 1 != log_id.index || last > log_id) {
            return Err(format!("the log is not contiguous: {log_id} after {last:?}"));
        }
        self.entries.insert(log_id.index, log_id);
        Ok(())
    }

    pub(super) fn truncate(&mut self, from: u64) {
        self.entries.split_off(&from);
    }

    pub(super) fn purge(&mut self, upto: LogId) {
        self.entries = self.entries.split_off(&(upto.index + 1));
        self.purged = self.purged.max(Some(upto));
    }

    /// Whether the vote on disk is for the leader of this entry or a later one.
    pub(super) fn is_after(&self, log_id: LogId) -> bool {
        self.vote.is_some_and(|held| held.leader_id >= log_id.leader_id)
    }

    /// Whether the vote on disk is for this leader or a later one.
    pub(super) fn voted_for(&self, vote: &Vote) -> bool {
        self.vote.is_some_and(|held| held.leader_id >= vote.leader_id)
    }

    pub(super) fn vote(&mut self, vote: Vote) -> Verdict {
        match self.vote.replace(vote) {
            Some(before) if !matches!(vote.partial_cmp(&before), Some(order) if order.is_ge()) => {
                Err(format!("the vote decreased: {vote} after {before}"))
            }
            _ => Ok(()),
        }
    }
}

/// A copy of the model of one node's disk. The default is an empty disk.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskCopy(BTreeMap<ShardId, Disk>);

/// The models of all logs, by node and shard.
#[derive(Debug, Default)]
pub(super) struct Disks {
    live: BTreeMap<(usize, ShardId), Disk>,
    /// A merge destroys all logs of a shard while votes and acknowledgements that they made durable are still in
    /// flight.
    destroyed: Vec<(ShardId, Disk)>,
}

impl Disks {
    pub(super) fn disk(&mut self, node: usize, shard: ShardId) -> &mut Disk {
        self.live.entry((node, shard)).or_default()
    }

    pub(super) fn get(&self, node: usize, shard: ShardId) -> Option<&Disk> {
        self.live.get(&(node, shard))
    }

    pub(super) fn get_mut(&mut self, node: usize, shard: ShardId) -> Option<&mut Disk> {
        self.live.get_mut(&(node, shard))
    }

    /// The numbers of all disks.
    pub(super) fn nodes(&self) -> impl Iterator<Item = usize> {
        0..self.live.last_key_value().map_or(0, |((node, _), _)| node + 1)
    }

    /// The shards that have a log on some disk.
    pub(super) fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.live.keys().map(|(_, shard)| *shard)
    }

    pub(super) fn was_never_destroyed(&self, shard: ShardId) -> bool {
        self.destroyed.iter().all(|(of, _)| *of != shard)
    }

    pub(super) fn destroy(&mut self, node: usize, shard: ShardId) {
        self.destroyed.extend(self.live.remove(&(node, shard)).map(|disk| (shard, disk)));
    }

    /// Records a shard created by a split. Its log starts after the split, also if a crash repeats this event.
    pub(super) fn born(&mut self, node: usize, shard: ShardId, replica: ReplicaId) {
        let disk = self.disk(node, shard);
        (disk.loaded, disk.applied, disk.rows) = (Some(replica.0), Some(super::BIRTH), Rows::Split);
        disk.installed = disk.installed.max(Some(super::BIRTH));
    }

    /// The logs on a node's disk.
    pub(super) fn on(&self, node: usize) -> impl Iterator<Item = (ShardId, &Disk)> {
        self.live.iter().filter(move |((of, _), _)| *of == node).map(|((_, shard), disk)| (*shard, disk))
    }

    /// Copies the model of a node's disk, for [`Disks::put`].
    pub(super) fn copy(&self, node: usize) -> DiskCopy {
        DiskCopy(self.on(node).map(|(shard, disk)| (shard, disk.clone())).collect())
    }

    /// Replaces the model of a node's disk with a copy.
    pub(super) fn put(&mut self, node: usize, copy: DiskCopy) {
        self.live.retain(|(of, _), _| *of != node);
        self.live.extend(copy.0.into_iter().map(|(shard, disk)| ((node, shard), disk)));
    }

    /// The logs of a replica, including one that it has destroyed.
    pub(super) fn of(&self, shard: ShardId, replica: u64) -> impl Iterator<Item = &Disk> {
        let live = self.live.iter().map(|((_, of), disk)| (*of, disk));
        let all = live.chain(self.destroyed.iter().map(|(of, disk)| (*of, disk)));
        all.filter(move |(of, disk)| *of == shard && disk.replica == Some(replica)).map(|(_, disk)| disk)
    }

    /// Checks the log that a node recovered when it opened its engine.
    pub(super) fn found(
        &mut self,
        node: usize,
        shard: ShardId,
        replica: Option<ReplicaId>,
        (vote, purged, last): (Option<Vote>, Option<LogId>, Option<LogId>),
    ) -> Verdict {
        let Some(disk) = self.live.get(&(node, shard)) else { return Ok(()) };
        let kept = (disk.vote, disk.purged, disk.last());
        // A replica created by a split records its commit index before its first vote.
        let is_of_another = disk.replica.is_some() && disk.replica != replica.map(|replica| replica.0);
        if kept != (vote, purged, last) || is_of_another {
            return Err(format!("the disk held {kept:?} of replica {:?}", disk.replica));
        }
        Ok(())
    }

    /// Checks that a replica with applied state also has the log up to that state.
    pub(super) fn has_log(&self, node: usize, shard: ShardId, applied: Option<LogId>) -> Verdict {
        applied.map_or(Ok(()), |applied| self.holds(node, shard, applied))
    }

    /// Checks that an entry is on a node's disk before the node applies it.
    pub(super) fn holds(&self, node: usize, shard: ShardId, log_id: LogId) -> Verdict {
        match self.live.get(&(node, shard)) {
            Some(disk) if disk.has(log_id) => Ok(()),
            disk => Err(format!("applied {log_id}, and its log ends at {:?}", disk.and_then(Disk::last))),
        }
    }
}
