//! The faults that every full seed has besides its random ones: a partition, a clock jump, compaction backlogs, false
//! resets and a rolling upgrade. Some also have a sick node, and for leases a stall of all nodes.
//!
//! Not here: raising the feature level, splits and merges (operator).

use kv_proto::levels::NEWEST;
use kv_workloads::registry::leases;
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use turmoil::Sim;

use super::{End, Faults};
use crate::plan::{Kind, Plan, SICK};
use crate::workloads::chosen;

/// The interval between the restarts of two nodes of the old build.
const RESTART_INTERVAL_MS: u64 = 1_500;

/// The share of the seeds with the lease workload that have a stall. It takes a fifth of their time.
const STALL_SHARE: f64 = 0.5;

/// The share of the seeds that have a sick node.
const SICKNESS_SHARE: f64 = 0.5;

/// When these faults are due, in milliseconds of the simulation.
pub(super) struct Required {
    pending: Vec<(u64, Kind)>,
    next_restart: u64,
}

impl Required {
    fn draw(plan: &Plan, now: u64) -> Self {
        let mut rng = plan.rng("required faults");
        let mut kinds = vec![Kind::Partition, Kind::Clock, Kind::Backlog, Kind::Backlog];
        if plan.has_resets() {
            kinds.extend(Kind::FALSE_RESETS);
        }
        if plan.seed >= SICK && plan.draws("sickness", SICKNESS_SHARE) {
            kinds.extend(Kind::SICKNESSES.choose(&mut rng));
        }
        let mut pending: Vec<_> =
            kinds.into_iter().map(|kind| (now + rng.random_range(0..=plan.ticks * 4 / 5), kind)).collect();
        if plan.focus.is_some() && chosen(plan).any(|name| name == leases::NAME) && plan.draws("stall", STALL_SHARE) {
            pending.push((
                now + plan.rng("stall's time").random_range(plan.ticks / 2..=plan.ticks * 4 / 5),
                Kind::HoldAll,
            ));
        }
        Self { pending, next_restart: now + rng.random_range(0..=plan.ticks / 5) }
    }
}

impl Faults {
    /// Starts the required faults that are due. A fault that cannot start yet stays due.
    pub(super) fn begin_required(&mut self, sim: &mut Sim<'_>, now: u64) {
        let mut required = self.required.take().unwrap_or_else(|| Required::draw(&self.world.plan, now));
        required.pending.retain(|(at, kind)| now < *at || !self.inject(sim, *kind, now));
        if now >= required.next_restart
            && let Some(node) = self.old_node()
        {
            self.update_machine(node, |machine_state| machine_state.stop.notify_one());
            self.after(now, 300..1_000, End::StartStopped(node));
            required.next_restart = now + RESTART_INTERVAL_MS;
        }
        self.required = Some(required);
    }

    /// A node that runs the old build.
    fn old_node(&self) -> Option<usize> {
        let state = self.world.state.lock();
        state
            .machine_states
            .iter()
            .enumerate()
            .position(|(node, machine_state)| machine_state.known_level < NEWEST && !self.is_down(node))
    }
}
