//! Checks every step of every replica against Raft's safety properties (Ongaro, 2014, figure 3.2) and their
//! consequences.
//!
//! The oracle keeps its own model of each disk, built from the writes, and compares it with the state that a node
//! recovers after a crash.
//!
//! Invariants: each event is checked when it happens, using only earlier events. The first violation ends the run.
//!
//! Not here: the guarantees to clients (kv-checkers).

mod committed_on_quorum;
mod disks;
mod election_safety;
mod leader_completeness;
mod leadership;
mod log_matching;
mod ranges_on_quorum;
mod reads;
mod state_machine_safety;

use std::collections::BTreeMap;

use kv_proto::ids::ShardId;
use kv_raft::simulated::{Event, Write};
use kv_raft::types::{Entry, LeaderId, LogId};
use openraft::EntryPayload;

use self::committed_on_quorum::{CommittedOnQuorum, Joint};
pub(crate) use self::disks::DiskCopy;
use self::disks::Disks;
use self::election_safety::ElectionSafety;
use self::leadership::Leadership;
use self::log_matching::LogMatching;
pub(crate) use self::ranges_on_quorum::Loss;
use self::ranges_on_quorum::RangesOnQuorum;
use self::state_machine_safety::StateMachineSafety;

/// The log id that stands for the first entry of a shard created by a split.
const BIRTH: LogId = LogId { leader_id: LeaderId { term: 0, node_id: 0 }, index: 0 };

/// The result of checking one step. The error describes the violation.
type Verdict = Result<(), String>;

/// The numbers of events that the oracle has checked.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Counts {
    /// All steps.
    pub(crate) steps: u64,
    /// Applied entries, summed over all replicas.
    pub(crate) applied: u64,
    /// Elected leaders.
    pub(crate) elections: u64,
    /// Installed snapshots.
    pub(crate) snapshots: u64,
    /// Linearizable reads.
    pub(crate) reads: u64,
    /// Logs recovered after a crash.
    pub(crate) recoveries: u64,
}

/// The safety checks, with their models of the cluster.
#[derive(Default)]
pub(crate) struct Oracle {
    pub(crate) counts: Counts,
    pub(crate) violations: Vec<String>,
    pub(crate) losses: Vec<Loss>,
    trace: Trace,
    disks: Disks,
    elections: ElectionSafety,
    leadership: Leadership,
    logs: LogMatching,
    commits: CommittedOnQuorum,
    machines: StateMachineSafety,
    ranges: RangesOnQuorum,
}

impl Oracle {
    /// Checks an event of a node, and adds it to the trace.
    pub(crate) fn saw(&mut self, node: usize, shard: ShardId, event: &Event<'_>) {
        self.counts.steps += 1;
        self.trace(node, shard, event);
        if let Err(message) = self.judge(node, shard, event) {
            self.violated(format!("{message} (shard {shard}, node n{}, {event:?})", node + 1));
        }
        if may_lose_rows(event)
            && let Some(Loss { range, message }) = self.ranges.check(shard, &self.commits, &self.disks)
        {
            let message = format!("{message} (shard {shard}, node n{}, {event:?})", node + 1);
            self.losses.push(Loss { range, message });
        }
    }

    /// Records a violation.
    pub(crate) fn violated(&mut self, message: String) {
        self.violations.push(message);
    }

    /// Whether a node with this disk could be elected by its own vote alone. A new shard has only one voter.
    pub(crate) fn could_lead_alone(&self, node: usize) -> bool {
        let is_alone = |joint: &Joint| joint.iter().all(|voters| voters.len() == 1);
        self.disks.on(node).any(|(shard, disk)| self.commits.membership_on(shard, disk).is_some_and(is_alone))
    }

    /// The number of elected leaders of each shard.
    pub(crate) fn elections_by_shard(&self) -> BTreeMap<ShardId, u64> {
        self.elections.counts()
    }

    /// A shard whose last committed configuration is joint.
    pub(crate) fn joint_shard(&self) -> Option<ShardId> {
        self.disks.shards().find(|shard| self.commits.is_joint(*shard))
    }

    /// Records that the simulation is about to lose a disk, for which no node is to blame.
    pub(crate) fn excuse_disk(&mut self, node: usize) {
        self.ranges.excuse(node, &self.disks);
    }

    /// Copies the model of a stopped node's disk.
    pub(crate) fn copy_disk(&self, node: usize) -> DiskCopy {
        self.disks.copy(node)
    }

    /// Replaces the model of a stopped node's disk.
    pub(crate) fn put_disk(&mut self, node: usize, copy: DiskCopy) {
        self.disks.put(node, copy);
    }

    /// The hash of the trace, which is equal for identical runs.
    pub(crate) fn trace_hash(&self) -> u64 {
        self.trace.0
    }

    /// Adds bytes to the trace.
    pub(crate) fn mix(&mut self, bytes: &[u8]) {
        self.trace.mix(bytes);
    }

    /// The highest index of a shard that any replica has applied.
    pub(crate) fn applied_anywhere(&self, shard: ShardId) -> u64 {
        self.machines.highest(shard)
    }

    fn judge(&mut self, node: usize, shard: ShardId, event: &Event<'_>) -> Verdict {
        match event {
            Event::Found { replica, vote, purged, last } => {
                self.counts.recoveries += 1;
                self.leadership.began(node, shard);
                self.disks.found(node, shard, *replica, (*vote, *purged, *last))
            }
            Event::Written { replica, write } => self.written(node, shard, replica.map(|replica| replica.0), write),
            Event::Committed(log_id) => self.commits.committed(shard, *log_id, &self.disks),
            Event::Configured(log_id, membership) => {
                self.commits.membership(shard, *log_id, membership.get_joint_config());
                Ok(())
            }
            Event::Born(replica, membership) => {
                self.disks.born(node, shard, *replica);
                self.commits.membership(shard, BIRTH, membership.get_joint_config());
                Ok(())
            }
            Event::Reshaped { entry, admin, before, after } => {
                self.ranges.reshaped(shard, *entry, admin, [before, after])
            }
            Event::Loaded { replica, applied, range } => {
                self.disks.disk(node, shard).load(*replica, *applied);
                self.ranges.loaded(node, shard, range, &mut self.disks);
                self.machines.loaded(node, shard, *applied);
                self.disks.has_log(node, shard, *applied)
            }
            Event::Applied { entry, replies } => {
                self.counts.applied += 1;
                self.commits.committed(shard, entry.log_id, &self.disks)?;
                self.disks.holds(node, shard, entry.log_id)?;
                self.disks.disk(node, shard).applied = Some(entry.log_id);
                self.machines.applied(node, shard, entry, replies)
            }
            Event::Installed(meta) => {
                self.counts.snapshots += 1;
                self.disks.disk(node, shard).install(meta.last_log_id);
                self.machines.installed(node, shard, meta.last_log_id)
            }
            Event::Leads { term } => self.leadership.leads(node, shard, *term),
            Event::Served { floor, applied } => {
                self.counts.reads += 1;
                reads::fresh(*floor, *applied)
            }
        }
    }

    fn written(&mut self, node: usize, shard: ShardId, replica: Option<u64>, write: &Write<'_>) -> Verdict {
        // A log has no owner once its destruction is queued.
        if replica.is_some() {
            self.disks.disk(node, shard).replica = replica;
        }
        match write {
            Write::Entries(entries) => {
                for entry in *entries {
                    let before = self.disks.disk(node, shard).last();
                    self.logs.appended(shard, entry, before)?;
                    self.disks.disk(node, shard).append(entry.log_id)?;
                }
                Ok(())
            }
            Write::Truncated(from) => {
                self.commits.may_truncate(shard, *from, self.disks.disk(node, shard))?;
                self.disks.disk(node, shard).truncate(*from);
                Ok(())
            }
            Write::Purged(upto) => {
                self.disks.disk(node, shard).purge(**upto);
                Ok(())
            }
            Write::Vote(vote) => {
                self.disks.disk(node, shard).vote(**vote)?;
                self.leadership.voted(node, shard, replica, vote);
                self.elections.voted(shard, vote, &self.commits, &self.disks)?;
                self.counts.elections = self.elections.count() as u64;
                if vote.committed && replica == Some(vote.leader_id.node_id) {
                    leader_completeness::check(shard, self.disks.disk(node, shard), &self.commits)?;
                }
                Ok(())
            }
            Write::Destroyed => {
                self.disks.destroy(node, shard);
                self.machines.destroyed(node, shard);
                Ok(())
            }
        }
    }

    fn trace(&mut self, node: usize, shard: ShardId, event: &Event<'_>) {
        let line = match event {
            Event::Written { replica, write: Write::Entries(entries) } => {
                let ids: Vec<(String, u32)> =
                    entries.iter().map(|entry| (entry.log_id.to_string(), digest(entry))).collect();
                format!("{node} {shard} {replica:?} {ids:?}")
            }
            Event::Applied { entry, .. } => format!("{node} {shard} applied {}", entry.log_id),
            Event::Reshaped { entry, after, .. } => format!("{node} {shard} reshaped {entry} {after:?}"),
            Event::Found { .. }
            | Event::Written { .. }
            | Event::Committed(_)
            | Event::Loaded { .. }
            | Event::Installed(_)
            | Event::Born(..)
            | Event::Configured(..)
            | Event::Leads { .. }
            | Event::Served { .. } => format!("{node} {shard} {event:?}"),
        };
        self.trace.mix(line.as_bytes());
    }
}

/// Whether a node may hold less after this event than before.
fn may_lose_rows(event: &Event<'_>) -> bool {
    match event {
        Event::Written { write, .. } => !matches!(write, Write::Entries(_) | Write::Vote(_)),
        Event::Applied { entry, .. } => matches!(&entry.payload, EntryPayload::Normal(batch) if batch.is_admin()),
        Event::Loaded { .. } | Event::Installed(_) => true,
        Event::Found { .. }
        | Event::Committed(_)
        | Event::Born(..)
        | Event::Configured(..)
        | Event::Reshaped { .. }
        | Event::Leads { .. }
        | Event::Served { .. } => false,
    }
}

/// A checksum of an entry's payload.
fn digest(entry: &Entry) -> u32 {
    match &entry.payload {
        EntryPayload::Blank => 0,
        EntryPayload::Normal(batch) => crc32c::crc32c(batch.as_bytes()),
        EntryPayload::Membership(membership) => crc32c::crc32c(format!("{membership:?}").as_bytes()),
    }
}

/// An FNV-1a hash of all events.
struct Trace(u64);

impl Default for Trace {
    fn default() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }
}

impl Trace {
    fn mix(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }
}
