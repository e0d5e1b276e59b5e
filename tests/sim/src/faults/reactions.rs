//! Faults that react to events of the cluster, by the rules of the seed's focus.
//!
//! Invariants: reactions pause during a scenario, whose steps they would disturb.
//!
//! Not here: the rules (focus); reporting the events (stalls).

use std::ops::Range;

use kv_proto::ids::{SYSTEM_SHARD, ShardId};
use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use turmoil::Sim;

use super::{AdminCall, End, Faults, millis};
use crate::focus::{Focus, Reaction};
use crate::node::name;
use crate::stalls::{Closure, STALL_MS_MAX, Sighting};

const APPLY_POINTS: &[&str] = &["apply.write", "split.write"];
const CATCH_UP_POINTS: &[&str] = &["host.step", "snapshot.accept"];
const CATALOG_POINTS: &[&str] = &["catalog.write"];
const MERGE_POINTS: &[&str] = &["merge.ceded"];

const LAG_MS: Range<u64> = 4_000..STALL_MS_MAX;
const MERGE_STALL_MS: Range<u64> = 100..700;
const CLOCK_STEP_MS: i64 = 440;
/// Outlasts a flush, which purges the logs.
const SHORT_OUTAGE_MS: Range<u64> = 1_200..2_200;
/// Outlasts a short outage, an election and another flush.
const LONG_OUTAGE_MS: Range<u64> = 4_000..7_000;
/// The catalog has recorded a split by then.
const TRANSFER_DELAY_MS: Range<u64> = 300..800;
const MERGE_DELAY_MS: Range<u64> = 600..1_500;
/// How long a reaction holds back the random faults, in a seed whose reactions do that.
const RESPITE_MS: u64 = 3_000;

impl Faults {
    /// Schedules the reactions to new events, and starts those that are due.
    pub(super) fn react(&mut self, sim: &mut Sim<'_>, now: u64, focus: Focus) {
        let sightings = self.world.state.lock().stalls.take_sightings();
        for sighting in sightings {
            for other in Focus::ALL {
                for rule in other.rules().iter().filter(|rule| rule.cue == sighting.cue) {
                    if self.rng.random_bool(rule.probability * focus.weight(other)) {
                        rule.reactions.iter().for_each(|reaction| self.schedule(now, *reaction, sighting));
                    }
                }
            }
        }
        let due: Vec<_> = self.reactions.extract_if(.., |(at, ..)| *at <= now).collect();
        for (_, reaction, sighting) in due {
            if self.act.is_none() {
                tracing::info!(?reaction, ?sighting, now, "reaction");
                self.reaction_count += 1;
                self.begin_reaction(sim, now, reaction, sighting);
            }
        }
    }

    fn schedule(&mut self, now: u64, reaction: Reaction, sighting: Sighting) {
        let delay = match reaction {
            Reaction::Lag
            | Reaction::StepClock
            | Reaction::StallCatchUp
            | Reaction::StallMerge
            | Reaction::StallCatalog
            | Reaction::Deafen
            | Reaction::CrashPeer => 0,
            Reaction::Crash => self.rng.random_range(0..=2 * millis(self.world.plan.latency)),
            Reaction::Lead | Reaction::Transfer | Reaction::MoveController => self.rng.random_range(TRANSFER_DELAY_MS),
            Reaction::Merge => self.rng.random_range(MERGE_DELAY_MS),
        };
        if self.world.plan.has_respites {
            self.next = self.next.max(now + RESPITE_MS);
        }
        self.reactions.push((now + delay, reaction, sighting));
    }

    fn begin_reaction(&mut self, sim: &mut Sim<'_>, now: u64, reaction: Reaction, sighting: Sighting) {
        let Sighting { machine, shard, .. } = sighting;
        let mut close = |points, machine, shard, duration_ms| {
            let until = now + self.rng.random_range::<u64, Range<u64>>(duration_ms);
            self.world.state.lock().stalls.close(Closure { points, machine, shard, until });
        };
        match reaction {
            Reaction::Lag => close(APPLY_POINTS, Some(machine), Some(shard), LAG_MS),
            Reaction::StallCatchUp => close(CATCH_UP_POINTS, Some(machine), None, LONG_OUTAGE_MS),
            Reaction::StallMerge => close(MERGE_POINTS, None, None, MERGE_STALL_MS),
            Reaction::StallCatalog => {
                let (machine, until) =
                    (self.rng.random_range(0..self.world.plan.nodes), now + self.rng.random_range(LONG_OUTAGE_MS));
                let closure = Closure { points: CATALOG_POINTS, machine: Some(machine), shard: None, until };
                self.world.state.lock().stalls.close(closure);
            }
            // Together with a skew, the step would exceed the permitted offset.
            Reaction::StepClock if !self.world.plan.skews_ms.is_empty() => {}
            Reaction::StepClock => {
                self.update_machine(machine, |machine_state| machine_state.clock_ms = CLOCK_STEP_MS);
                self.after(now, SHORT_OUTAGE_MS, End::Clock(machine));
            }
            Reaction::Crash if self.is_down(machine) => {}
            Reaction::Crash => self.crash_for(sim, machine, now, 20..LONG_OUTAGE_MS.start),
            Reaction::Deafen => {
                let until = now + self.rng.random_range(LONG_OUTAGE_MS);
                for other in (0..self.world.plan.nodes).filter(|other| *other != machine) {
                    sim.partition_oneway(name(other), name(machine));
                    self.end_at(until, End::RepairOneWay(name(other), name(machine)));
                }
            }
            Reaction::CrashPeer => {
                if let Some(peer) = self.peer(machine, shard) {
                    self.crash_for(sim, peer, now, SHORT_OUTAGE_MS);
                }
            }
            Reaction::Lead => self.transfer_to(machine, shard),
            Reaction::Transfer => {
                if let Some(peer) = self.peer(machine, shard) {
                    self.transfer_to(peer, shard);
                }
            }
            Reaction::MoveController => {
                let leader = self.world.leaders().into_iter().find(|(_, led)| *led == SYSTEM_SHARD);
                if let Some(peer) = leader.and_then(|(leader, _)| self.peer(leader, SYSTEM_SHARD)) {
                    self.transfer_to(peer, SYSTEM_SHARD);
                }
            }
            Reaction::Merge => self.order(AdminCall::Merge { shard: shard.0 }),
        }
    }

    /// Another running machine with a replica of the shard.
    fn peer(&mut self, machine: usize, shard: ShardId) -> Option<usize> {
        let is_peer = |other: &usize| *other != machine && !self.is_down(*other) && self.has_replica(*other, shard);
        let peers: Vec<usize> = (0..self.world.plan.nodes).filter(is_peer).collect();
        peers.into_iter().choose(&mut self.rng)
    }

    fn transfer_to(&self, machine: usize, shard: ShardId) {
        let shared = self.world.state.lock().machine_states.get(machine).and_then(|state| state.shared.upgrade());
        if let Some(shared) = shared {
            self.order(AdminCall::Transfer { shard: shard.0, to: shared.node().0 });
        }
    }
}
