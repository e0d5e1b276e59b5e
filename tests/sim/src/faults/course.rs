//! Faults that leave a node running but unable to work: a hung disk, and lasting cuts in one direction.
//!
//! A seed of [`Shape::Sick`](crate::plan::Shape::Sick) has a [`Course`] of them, which establishes the preconditions of
//! the progress check:
//!
//! - every shard has at least three voters, and at most one node is sick;
//! - a different node falls sick only [`REST_MS`] after the last one has healed;
//! - the only other faults are replica moves, leader transfers and switches of fast failover.
//!
//! Not here: the check that shards commit meanwhile (progress).

use std::collections::BTreeMap;
use std::ops::Range;

use kv_proto::ids::ShardId;
use kv_proto::pb::admin::v1::ReplicaRole;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use turmoil::Sim;

use super::network::Route;
use super::{End, Faults, millis};
use crate::node::name;
use crate::plan::Kind;
use crate::sickness::{Hang, Sickness};

/// The duration of a sickness among the faults of a full seed.
const DURATION_MS: Range<u64> = 3_000..7_000;
/// By how much a sickness of a course outlasts the bound on progress.
const OVERRUN_MS: Range<u64> = 500..1_500;
/// The time in which a healed node reconnects and catches up.
const REST_MS: Range<u64> = 3_000..3_500;
/// The share of sicknesses that begin while the shards hibernate, and the time until the clients resume.
const IDLE_SHARE: f64 = 0.3;
const IDLE_MS: Range<u64> = 1..1_500;
/// The share of courses in which one node alternates between sick and well, and the durations of both.
const FLAPPING_SHARE: f64 = 0.3;
const FLAP_DISK_MS: Range<u64> = 2_500..5_500;
const FLAP_NETWORK_MS: Range<u64> = 500..3_000;
const FLAP_WELL_MS: Range<u64> = 200..3_000;

/// The leaders that a shard may elect for each sickness. All sicknesses of a flapping node count as one.
const ELECTIONS_PER_SICKNESS: u64 = 3;
/// A move may transfer the leadership away, and the balancer may undo a transfer.
const ELECTIONS_PER_ORDER: u64 = 2;
/// For the balancing of a new cluster.
const ELECTIONS_SPARE: u64 = 2;

/// A series of sicknesses.
#[derive(Default)]
pub(super) struct Course {
    /// When the next sickness is due.
    next: u64,
    /// Whether the clients have paused for the next sickness.
    is_idle: bool,
    /// The node that keeps falling sick, and how.
    flapping: Option<(usize, Kind)>,
    sicknesses: u64,
    /// The elections of each shard before the first sickness.
    earlier_elections: BTreeMap<ShardId, u64>,
}

impl Faults {
    /// Makes a leader sick, regardless of other faults. Returns false if there is no leader.
    pub(super) fn begin_sickness(&mut self, sim: &Sim<'_>, kind: Kind, now: u64) -> bool {
        let Some(node) = self.victim() else { return false };
        let until = now + self.rng.random_range(DURATION_MS);
        self.sicken(sim, kind, node, until);
        true
    }

    /// Starts the next sickness of the course if it is due.
    pub(super) fn advance_course(&mut self, sim: &Sim<'_>, now: u64) {
        if now < self.course.next || self.course.sicknesses == 0 && !self.has_three_voters_everywhere() {
            return;
        }
        if let Some((node, kind)) = self.course.flapping {
            let sick_ms = if kind == Kind::HungDisk { FLAP_DISK_MS } else { FLAP_NETWORK_MS };
            let until = now + self.rng.random_range(sick_ms);
            self.sicken(sim, kind, node, until);
            self.count(kind, now);
            self.course.next = until + self.rng.random_range(FLAP_WELL_MS);
        } else if !self.course.is_idle && self.rng.random_bool(IDLE_SHARE) {
            self.world.state.lock().silent = true;
            self.course.is_idle = true;
            self.course.next = now + millis(self.world.plan.hibernate_after) + 500;
        } else if let Some(node) = self.victim() {
            self.begin_next(sim, node, now);
        }
    }

    fn begin_next(&mut self, sim: &Sim<'_>, node: usize, now: u64) {
        let kind = Kind::SICKNESSES.choose(&mut self.rng).copied().unwrap_or(Kind::HungDisk);
        let mut resumed = now;
        if std::mem::take(&mut self.course.is_idle) {
            resumed += self.rng.random_range(IDLE_MS);
            self.end_at(resumed, End::ResumeClients);
        }
        let sickness = Sickness { node, is_disk: kind == Kind::HungDisk };
        self.world.state.lock().progress.sickness = Some(sickness);
        self.course.sicknesses += 1;
        if self.course.sicknesses == 1 {
            self.course.earlier_elections = self.world.state.lock().oracle.elections_by_shard();
            self.course.flapping = self.world.plan.rng("flapping").random_bool(FLAPPING_SHARE).then_some((node, kind));
        }
        if self.course.flapping.is_none() {
            let until = resumed + sickness.bound_ms() + self.rng.random_range(OVERRUN_MS);
            self.sicken(sim, kind, node, until);
            self.count(kind, now);
            self.course.next = until + self.rng.random_range(REST_MS);
        }
    }

    /// Ends the course, and checks that no shard has had too many leaders.
    pub(super) fn end_course(&mut self) {
        let course = std::mem::take(&mut self.course);
        let mut state = self.world.state.lock();
        state.silent = false;
        if course.sicknesses == 0 {
            state.oracle.violated("no node fell sick, because a shard never had three voters".to_owned());
            return;
        }
        for (shard, elections) in state.oracle.elections_by_shard() {
            let count_in = |counts: &BTreeMap<ShardId, u64>| counts.get(&shard).copied().unwrap_or_default();
            let elections = elections - count_in(&course.earlier_elections);
            let unordered = elections.saturating_sub(ELECTIONS_PER_ORDER * count_in(&state.progress.orders));
            let measure = if course.flapping.is_some() { "flapping_elections" } else { "elections" };
            state.progress.note(measure, unordered);
            let allowed = ELECTIONS_SPARE + ELECTIONS_PER_SICKNESS * course.sicknesses;
            if unordered > allowed {
                state.oracle.violated(format!(
                    "shard {shard} elected {unordered} leaders that no order explains, and at most {allowed} are allowed"
                ));
            }
        }
    }

    fn has_three_voters_everywhere(&self) -> bool {
        self.world.catalog().is_some_and(|view| {
            view.catalog().shards.iter().all(|shard| {
                let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
                !shard.creating && voters.count() >= 3
            })
        })
    }

    /// Chooses a leader, and prefers the one that serves lease reads.
    fn victim(&mut self) -> Option<usize> {
        let aimed = if self.rng.random_bool(0.4) { self.leader_of_lease_reads() } else { None };
        aimed.or_else(|| self.leader()).map(|(node, _)| node).filter(|node| *node < self.world.plan.nodes)
    }

    fn sicken(&mut self, sim: &Sim<'_>, kind: Kind, node: usize, until: u64) {
        tracing::info!(kind = kind.name(), node = name(node), until, "sickness");
        if kind == Kind::HungDisk {
            let stops_all_work = self.rng.random_bool(0.5);
            let mut state = self.world.state.lock();
            // The heal cannot wake a task that waits for the disk.
            let until = until.min(state.heal_at);
            state.stalls.last_end = state.stalls.last_end.max(until);
            if let Some(machine_state) = state.machine_states.get_mut(node) {
                machine_state.hang = Hang { until, stops_all_work };
            }
            return;
        }
        for other in (0..self.world.plan.nodes).filter(|other| *other != node) {
            let (from, to) =
                if matches!(kind, Kind::DropInbound | Kind::Deafen) { (other, node) } else { (node, other) };
            if matches!(kind, Kind::DropInbound | Kind::DropOutbound) {
                self.network.silence(Route { from: Some(from), to }, until);
            } else {
                sim.partition_oneway(name(from), name(to));
                self.end_at(until, End::RepairOneWay(name(from), name(to)));
            }
        }
    }
}
