//! The fault [`Kind::HoldAll`](crate::plan::Kind::HoldAll), which stops all shards without an election.
//!
//! Not here: the rule that this time does not count against leases (`kv_checkers::lease_bounds`).

use kv_checkers::lease_bounds::{STALL_BEGINS, STALL_ENDS};
use turmoil::Sim;

use super::{End, Faults};
use crate::node::name;

impl Faults {
    pub(super) fn hold_all(&mut self, now: u64) {
        self.holds_all = true;
        self.world.recorder.fault(STALL_BEGINS);
        self.after(now, 5_000..7_000, End::ReleaseAll);
    }

    /// Holds the links in every tick, because the end of another fault may have released one.
    pub(super) fn keep_holding(&self, sim: &mut Sim<'_>) {
        if self.holds_all {
            self.links().for_each(|(one, other)| sim.hold(one, other));
        }
    }

    pub(super) fn release_all(&mut self, sim: &mut Sim<'_>) {
        self.holds_all = false;
        self.world.recorder.fault(STALL_ENDS);
        self.links().for_each(|(one, other)| sim.release(one, other));
    }

    /// All pairs of nodes.
    fn links(&self) -> impl Iterator<Item = (String, String)> {
        (0..self.world.plan.nodes).flat_map(|one| (0..one).map(move |other| (name(one), name(other))))
    }
}
