//! Decides which tasks stall at the product's stall points, as FoundationDB's buggify does, and collects the events to
//! which faults react.
//!
//! A seed enables a random subset of the points. An enabled point stalls a task every few seconds, however often it is
//! reached. A fault can also close any point for a while.
//!
//! Invariants: no stall begins before the faults do, and every stall ends at the heal.
//!
//! Not here: the points (kv-raft, `stall_point!`); the reactions to events (`faults::reactions`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use kv_proto::ids::{ReplicaId, ShardId};
use kv_raft::admin_command::AdminCommand;
use kv_raft::simulated::{Event, Write};
use kv_raft::types::Entry;
use openraft::EntryPayload;
use rand::RngExt as _;
use rand::rngs::StdRng;

use crate::focus::Cue;
use crate::plan::Plan;

/// The longest stall. It outlasts the controller's timeout for a step.
pub(crate) const STALL_MS_MAX: u64 = 15_000;
/// The share of the points that a seed enables.
const ENABLED_SHARE: f64 = 0.12;
/// The time between the end of a stall and the next one at the same point.
const STALL_INTERVAL_MS: Range<u64> = 0..12_000;

/// A period in which every task stalls at some points.
pub(crate) struct Closure {
    pub(crate) points: &'static [&'static str],
    /// `None` stands for every machine.
    pub(crate) machine: Option<usize>,
    /// `None` stands for every shard.
    pub(crate) shard: Option<ShardId>,
    pub(crate) until: u64,
}

/// A [`Cue`], with the replica at which it happened.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sighting {
    pub(crate) cue: Cue,
    pub(crate) machine: usize,
    pub(crate) shard: ShardId,
}

/// The stalls of a run. Times are in simulated milliseconds.
pub(crate) struct Stalls {
    rng: StdRng,
    /// The time of the heal, or 0 until the faults begin.
    heal: u64,
    /// When each point stalls next. `None` if the seed has not enabled the point.
    due: BTreeMap<&'static str, Option<u64>>,
    closures: Vec<Closure>,
    sightings: Vec<Sighting>,
    /// The cues that entries have given, by shard and index. Only the first replica gives each.
    seen: BTreeSet<(ShardId, u64, Cue)>,
    /// The end of the stall that ends last.
    pub(crate) last_end: u64,
    /// The number of stalled tasks.
    pub(crate) count: u64,
}

impl Stalls {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            rng: plan.rng("stalls"),
            heal: 0,
            due: BTreeMap::new(),
            closures: Vec::new(),
            sightings: Vec::new(),
            seen: BTreeSet::new(),
            last_end: 0,
            count: 0,
        }
    }

    /// Permits stalls and reactions until the heal.
    pub(crate) fn begin(&mut self, heal: u64) {
        self.heal = heal;
    }

    pub(crate) fn is_active(&self, now: u64) -> bool {
        now < self.heal
    }

    pub(crate) fn close(&mut self, closure: Closure) {
        self.closures.push(closure);
    }

    /// Returns the events since the last call.
    pub(crate) fn take_sightings(&mut self) -> Vec<Sighting> {
        std::mem::take(&mut self.sightings)
    }

    /// Returns how long a task stalls that has reached a point.
    pub(crate) fn reach(
        &mut self,
        plan: &Plan,
        now: u64,
        point: &'static str,
        machine: usize,
        shard: Option<ShardId>,
    ) -> Option<Duration> {
        let cue = match point {
            "split.propose" => Some(Cue::SplitProposed),
            "merge.freeze" => Some(Cue::FreezeProposed),
            _ => None,
        };
        self.sightings.extend(cue.zip(shard).map(|(cue, shard)| Sighting { cue, machine, shard }));
        self.closures.retain(|closure| now < closure.until);
        let applies = |closure: &&Closure| {
            closure.points.contains(&point)
                && closure.machine.is_none_or(|closed| closed == machine)
                && closure.shard.is_none_or(|closed| Some(closed) == shard)
        };
        let closed = self.closures.iter().filter(applies).map(|closure| closure.until).max();
        let until = closed.or_else(|| self.draw(plan, now, point))?.min(self.heal);
        tracing::info!(point, ?shard, now, until, "stall");
        self.last_end = self.last_end.max(until);
        self.count += 1;
        Some(Duration::from_millis(until - now))
    }

    /// Returns the end of a new stall, if one is due at this point.
    fn draw(&mut self, plan: &Plan, now: u64, point: &'static str) -> Option<u64> {
        let rng = &mut self.rng;
        let first =
            || plan.rng(point).random_bool(ENABLED_SHARE).then(|| now + rng.random_range(STALL_INTERVAL_MS) / 2);
        let due = self.due.entry(point).or_insert_with(first).as_mut().filter(|due| **due <= now)?;
        let longest = match rng.random_range(0..4) {
            0 | 1 => 300,
            2 => 3_000,
            _ => STALL_MS_MAX,
        };
        let until = now + rng.random_range(1..=longest);
        *due = until + rng.random_range(STALL_INTERVAL_MS);
        Some(until)
    }

    /// Records the cues in an event.
    pub(crate) fn saw(&mut self, machine: usize, shard: ShardId, event: &Event<'_>) {
        let mut sight = |index, cue| {
            if self.seen.insert((shard, index, cue)) {
                self.sightings.push(Sighting { cue, machine, shard });
            }
        };
        if let Event::Written { replica, write: Write::Entries(entries) } = event {
            for entry in *entries {
                logged(entry, *replica).into_iter().for_each(|cue| sight(entry.log_id.index, cue));
            }
        } else if let Event::Reshaped { entry, admin, before, after } = event
            && is_split(admin)
            && before != after
        {
            sight(entry.index, Cue::SplitApplied);
        } else if let Event::Installed(_) = event {
            self.sightings.push(Sighting { cue: Cue::SnapshotInstalled, machine, shard });
        }
    }
}

fn is_split(admin: &AdminCommand) -> bool {
    matches!(admin, AdminCommand::Split(_) | AdminCommand::SplitWithJournal(_))
}

/// The cue that a replica gives by logging an entry.
fn logged(entry: &Entry, replica: Option<ReplicaId>) -> Option<Cue> {
    let is_leader = replica == Some(ReplicaId(entry.log_id.leader_id.node_id));
    match &entry.payload {
        EntryPayload::Membership(membership) => {
            (is_leader && membership.get_joint_config().len() > 1).then_some(Cue::JointLogged)
        }
        EntryPayload::Normal(batch) if batch.is_admin() && !is_leader => {
            let (_, admin) = batch.decode_admin().ok()?;
            is_split(&admin).then_some(Cue::SplitLogged)
        }
        EntryPayload::Normal(_) | EntryPayload::Blank => None,
    }
}
