//! The fault injector, which draws faults and their durations at random while the simulation runs.
//!
//! To add a kind of fault, name it in `plan`, start it in `Faults::begin`, and add an [`End`] that undoes it. It must
//! end by itself or in `Faults::heal`, which ends all faults.
//!
//! Multi-step faults that react to the cluster are in `scenarios`, and faults that follow an event in
//! `reactions`.
//!
//! Invariants: every fault ends. After healing, only the nodes' own state shows that there were faults.
//!
//! Not here: the kinds of faults of a seed (plan); the data that a crash loses (kv-raft, simulated).

mod scenarios;
mod reactions;
mod copies;
mod required;
mod hold_all;
mod course;
mod resets;
mod network;
mod admin_calls;
mod targets;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::{Notify, mpsc};
use turmoil::Sim;

pub(crate) use self::admin_calls::{AdminCall, send_admin_calls};
use self::copies::{Copied, CopyPlacement};
use self::course::Course;
use self::network::Network;
use self::required::Required;
use self::resets::ResetScope;
use self::scenarios::Scenario;
use crate::focus::Reaction;
use crate::node::{self, name};
use crate::plan::{Kind, Shape};
use crate::stalls::Sighting;
use crate::workloads;
use crate::world::World;

/// The maximum clock drift, in thousandths. It models one clock that is 5% fast among clocks that are 5% slow. Leases
/// must tolerate 10%.
const DRIFT_MAX: u64 = 100;
/// How far a clock is off at boot: more than the TTL in `times`, and spread so widely that no two wrong clocks agree.
const BOOT_OFFSETS_MS: std::ops::Range<i64> = 86_400_000..1_000 * 86_400_000;
/// The files in level 0 at which a node limits bulk writes, gives all writes the lowest rate, and also refuses appends.
const BACKLOG_FILES: [u64; 3] = [14, 48, 64];
/// The most administrative calls that can be queued. A run never has that many faults at once.
const CALLS_MAX: usize = 256;

/// The action that ends a fault.
#[derive(Clone, Debug)]
enum End {
    /// Starts a node that is down.
    Start(usize),
    /// Starts a node that is down or was asked to stop. A node that has not stopped yet is killed first.
    StartStopped(usize),
    /// Starts these nodes once all of them have stopped. A node that was restarted in the meantime has a new stop
    /// signal, and is skipped.
    StartAll(Vec<(usize, Arc<Notify>)>),
    Repair(Vec<String>, Vec<String>),
    RepairOneWay(String, String),
    Release(String, String),
    ReleaseAll,
    Latency(String, String),
    Loss(String, String),
    Disk(usize),
    Backlog(usize),
    Clock(usize),
    Drift(usize),
    Undrain(u64),
    /// Gives a shard its voters back.
    Voters(u64, Vec<u64>),
    ResumeClients,
}

/// The milliseconds that all nodes get to stop, to restart, and to raise the feature level if they all support it.
const UPGRADE_DURATION_MS: u64 = 7_000;

/// The active faults, and the time of the next one.
pub(crate) struct Faults {
    world: World,
    network: Network,
    rng: StdRng,
    next: u64,
    ends: BTreeMap<(u64, u64), End>,
    last_end_id: u64,
    down: Vec<bool>,
    act: Option<Scenario>,
    copied: Option<Copied>,
    required: Option<Required>,
    course: Course,
    /// The reactions that have yet to start, with their times.
    reactions: Vec<(u64, Reaction, Sighting)>,
    pub(crate) reaction_count: u64,
    /// Whether a disk has been lost permanently. A second loss could destroy a quorum.
    has_lost: bool,
    /// Whether [`Kind::HoldAll`] is in effect.
    holds_all: bool,
    /// Whether the first fault is a restart of all nodes, most of them with the newest build.
    is_upgrade_due: bool,
    orders: mpsc::Sender<AdminCall>,
    /// The number of injected faults, by kind.
    pub(crate) counts: BTreeMap<Kind, u64>,
}

impl Faults {
    /// Creates the injector. The receiver is for [`send_admin_calls`].
    pub(crate) fn new(world: &World) -> (Self, mpsc::Receiver<AdminCall>) {
        let (orders, receiver) = mpsc::channel(CALLS_MAX);
        let faults = Self {
            rng: StdRng::seed_from_u64(world.plan.seed ^ 0xfa17),
            network: Network::install(world),
            next: 0,
            ends: BTreeMap::new(),
            last_end_id: 0,
            down: vec![false; world.plan.nodes],
            act: None,
            copied: None,
            required: None,
            course: Course::default(),
            reactions: Vec::new(),
            reaction_count: 0,
            has_lost: false,
            holds_all: false,
            is_upgrade_due: world.plan.upgrades && !world.plan.is_full(),
            orders,
            counts: BTreeMap::new(),
            world: world.clone(),
        };
        (faults, receiver)
    }

    /// Advances the faults by one simulated millisecond.
    pub(crate) fn tick(&mut self, sim: &mut Sim<'_>, now: u64) {
        self.begin_and_end(sim, now);
        self.keep_holding(sim);
    }

    fn begin_and_end(&mut self, sim: &mut Sim<'_>, now: u64) {
        while let Some(entry) = self.ends.first_entry().filter(|entry| entry.key().0 <= now) {
            let end = entry.remove();
            self.end(sim, end, now);
        }
        self.act(sim, now);
        self.copied(sim, now);
        if let Some(focus) = self.world.plan.focus {
            self.react(sim, now, focus);
        }
        if self.world.plan.is_full() {
            self.begin_required(sim, now);
        } else if self.world.plan.shape() == Shape::Sick {
            self.advance_course(sim, now);
        }
        if now < self.next || self.act.as_ref().is_some_and(Scenario::excludes_random_faults) {
            return;
        }
        if std::mem::take(&mut self.is_upgrade_due) {
            self.begin(sim, Kind::StopAll, now);
            self.next = now + UPGRADE_DURATION_MS;
            return;
        }
        let gap = self.world.plan.gap.mul_f64(self.rng.random_range(0.1..2.0));
        self.next = now + millis(gap).max(1);
        let kinds = self.world.plan.kinds.clone();
        if let Some(kind) = kinds.choose(&mut self.rng) {
            self.inject(sim, *kind, now);
        }
    }

    /// Starts a fault and records it. Returns false if it cannot happen now.
    fn inject(&mut self, sim: &mut Sim<'_>, kind: Kind, now: u64) -> bool {
        let has_begun = self.begin(sim, kind, now);
        if has_begun {
            self.count(kind, now);
        }
        has_begun
    }

    fn count(&mut self, kind: Kind, now: u64) {
        *self.counts.entry(kind).or_default() += 1;
        self.world.recorder.fault(kind.name());
        tracing::info!(kind = kind.name(), now, "fault");
    }

    /// Ends all faults. Later ticks only continue the rolling upgrade.
    pub(crate) fn heal(&mut self, sim: &mut Sim<'_>, now: u64) {
        self.next = u64::MAX;
        if self.world.plan.shape() == Shape::Sick {
            self.end_course();
        }
        for end in std::mem::take(&mut self.ends).into_values() {
            if let End::StartAll(signalled) = &end {
                self.start_all(sim, signalled, now);
            } else {
                self.end(sim, end, now);
            }
        }
        self.act = None;
        self.reactions.clear();
        self.world.state.lock().stalls.take_sightings();
        self.network.heal();
        self.end_copied(sim);
        self.world.state.lock().only_reads = false;
        let all = self.everyone();
        for (one, other) in pairs(&all, &all).filter(|(one, other)| one < other) {
            sim.release(one, other);
            sim.repair(one, other);
        }
        for node in 0..self.down.len() {
            self.start(sim, node);
        }
        self.ends.clear();
    }

    fn everyone(&self) -> Vec<String> {
        let plan = &self.world.plan;
        let clients = (0..plan.clients).map(|client| format!("c{client}"));
        let workloads = workloads::chosen(plan).map(str::to_owned);
        (0..plan.nodes).map(name).chain(clients).chain(workloads).collect()
    }

    fn after(&mut self, now: u64, range: std::ops::Range<u64>, end: End) {
        let at = now + self.rng.random_range(range);
        self.end_at(at, end);
    }

    fn end_at(&mut self, at: u64, end: End) {
        self.last_end_id += 1;
        self.ends.insert((at, self.last_end_id), end);
    }

    /// Starts a fault. Returns false if it cannot happen now.
    fn begin(&mut self, sim: &mut Sim<'_>, kind: Kind, now: u64) -> bool {
        let nodes = self.world.plan.nodes;
        let node = self.rng.random_range(0..nodes);
        let other = (node + self.rng.random_range(1..nodes)) % nodes;
        let pair = || (name(node), name(other));
        match kind {
            Kind::Crash => {
                if self.is_down(node) {
                    return false;
                }
                self.crash_for(sim, node, now, 20..3_000);
            }
            Kind::PowerLoss => {
                for node in 0..nodes {
                    self.crash(sim, node);
                    self.after(now, 20..1_500, End::Start(node));
                }
            }
            Kind::Restart => {
                if self.is_down(node) {
                    return false;
                }
                self.update_machine(node, |machine_state| machine_state.stop.notify_one());
                self.after(now, 500..4_000, End::StartStopped(node));
            }
            Kind::StopAll => {
                let mut signalled = Vec::new();
                for node in (0..nodes).filter(|node| !self.is_down(*node)) {
                    self.update_machine(node, |machine_state| {
                        machine_state.stop.notify_one();
                        signalled.push((node, Arc::clone(&machine_state.stop)));
                    });
                }
                self.after(now, 500..4_000, End::StartAll(signalled));
            }
            Kind::Partition => {
                let (one, rest): (Vec<_>, Vec<_>) =
                    self.everyone().into_iter().partition(|_| self.rng.random_bool(0.4));
                if one.is_empty() || rest.is_empty() {
                    return false;
                }
                pairs(&one, &rest).for_each(|(one, other)| sim.partition(one, other));
                self.after(now, 50..4_000, End::Repair(one, rest));
            }
            Kind::OneWay => {
                sim.partition_oneway(pair().0, pair().1);
                self.after(now, 50..4_000, End::RepairOneWay(pair().0, pair().1));
            }
            Kind::Hold => {
                sim.hold(pair().0, pair().1);
                self.after(now, 20..2_000, End::Release(pair().0, pair().1));
            }
            Kind::HoldAll => self.hold_all(now),
            Kind::HungDisk | Kind::DropInbound | Kind::DropOutbound | Kind::Deafen | Kind::Mute => {
                return self.begin_sickness(sim, kind, now);
            }
            Kind::SlowLink => {
                let latency = Duration::from_millis(self.rng.random_range(50..400));
                sim.set_link_max_message_latency(pair().0, pair().1, latency);
                self.after(now, 200..5_000, End::Latency(pair().0, pair().1));
            }
            Kind::Loss => {
                sim.set_link_fail_rate(pair().0, pair().1, 0.02);
                self.after(now, 50..1_500, End::Loss(pair().0, pair().1));
            }
            Kind::SlowDisk => {
                let times = self.rng.random_range(10..200);
                self.update_machine(node, |machine_state| machine_state.disk = times);
                self.after(now, 100..5_000, End::Disk(node));
            }
            Kind::Backlog => {
                for node in [node, other] {
                    let files = BACKLOG_FILES.choose(&mut self.rng).copied().unwrap_or_default();
                    self.update_machine(node, |machine_state| machine_state.level0_files = files);
                    self.after(now, 1_500..5_000, End::Backlog(node));
                }
            }
            Kind::Clock => {
                let ahead = self.rng.random_range(-600_000..=600_000);
                let ahead = ahead / if self.rng.random_bool(0.4) { 1 } else { 1_000 };
                self.update_machine(node, |machine_state| machine_state.clock_ms += ahead);
                self.after(now, 100..8_000, End::Clock(node));
            }
            Kind::ClockBoot => {
                let offset_ms = self.rng.random_range(BOOT_OFFSETS_MS);
                let offset_ms = if self.rng.random_bool(0.5) { offset_ms } else { -offset_ms };
                if !self.is_down(node) {
                    self.crash(sim, node);
                    self.after(now, 20..1_000, End::Start(node));
                }
                self.update_machine(node, |machine_state| machine_state.clock_ms = offset_ms);
                self.after(now, 500..8_000, End::Clock(node));
            }
            Kind::Drift => {
                let thousandths = self.rng.random_range(1..=DRIFT_MAX);
                self.update_machine(node, |machine_state| machine_state.drift = thousandths);
                self.after(now, 1_000..10_000, End::Drift(node));
            }
            Kind::CrashLeader => {
                let Some((node, _)) = self.leader() else { return false };
                self.crash_for(sim, node, now, 1..1_500);
            }
            Kind::CutLeader => {
                let Some((node, _)) = self.leader() else { return false };
                let (one, rest): (Vec<_>, Vec<_>) = (0..nodes).map(name).partition(|other| *other == name(node));
                pairs(&one, &rest).for_each(|(one, other)| sim.partition(one, other));
                self.after(now, 50..3_000, End::Repair(one, rest));
            }
            Kind::ResetOne => return self.begin_reset(ResetScope::OneFollower, now),
            Kind::ResetPeers => return self.begin_reset(ResetScope::Peers, now),
            Kind::ResetAll => return self.begin_reset(ResetScope::PeersAndClients, now),
            Kind::Depose => return self.act.is_none() && self.begin_depose(sim, now),
            Kind::FastRestart => return self.act.is_none() && self.begin_fast_restart(now),
            Kind::FigureEight => return self.act.is_none() && self.begin_figure_eight(sim, now),
            Kind::OldDisk => return self.begin_copied(sim, now, node, CopyPlacement::SameMachine),
            Kind::CopiedDisk => return self.begin_copied(sim, now, node, CopyPlacement::SpareMachine),
            Kind::NewAddresses => {
                if self.copied.is_some() {
                    return false;
                }
                for node in 0..nodes {
                    self.crash(sim, node);
                    self.after(now, 20..1_500, End::Start(node));
                }
                if let Some(directory_numbers) = self.world.state.lock().directory_numbers.get_mut(..nodes) {
                    directory_numbers.rotate_left(1);
                }
            }
            Kind::Transfer => return self.transfer(),
            Kind::Move => return self.relocate(),
            Kind::Voters => return self.change_voters(now),
            Kind::Split => {
                let Some((shard, ..)) = self.shard() else { return false };
                self.order(AdminCall::Split { shard });
            }
            Kind::Merge => {
                let Some((shard, ..)) = self.shard() else { return false };
                self.order(AdminCall::Merge { shard });
            }
            Kind::Drain => {
                if nodes < 4 {
                    return false;
                }
                let node = self.node_id(node);
                self.order(AdminCall::Drain { node });
                self.after(now, 1_000..6_000, End::Undrain(node));
            }
            Kind::Silence => {
                self.world.state.lock().silent = true;
                let least = millis(self.world.plan.hibernate_after) + 300;
                self.after(now, least..least + 2_500, End::ResumeClients);
            }
        }
        true
    }

    fn end(&mut self, sim: &mut Sim<'_>, end: End, now: u64) {
        match end {
            End::Start(node) => self.start(sim, node),
            End::StartStopped(node) => {
                if !self.is_down(node) {
                    // A node that has not stopped yet is killed, as a supervisor would do after its timeout.
                    self.crash(sim, node);
                }
                self.after(now, 1..200, End::Start(node));
            }
            End::StartAll(signalled) => {
                let waits = self.stop_states(&signalled).into_iter().any(|(_, has_stopped)| !has_stopped);
                if waits {
                    self.after(now, 100..200, End::StartAll(signalled));
                } else {
                    self.start_all(sim, &signalled, now);
                }
            }
            End::Repair(one, rest) => pairs(&one, &rest).for_each(|(one, other)| sim.repair(one, other)),
            End::RepairOneWay(from, to) => sim.repair_oneway(from, to),
            End::Release(one, other) => sim.release(one, other),
            End::ReleaseAll => self.release_all(sim),
            End::Latency(one, other) => sim.set_link_max_message_latency(one, other, self.world.plan.latency),
            End::Loss(one, other) => sim.set_link_fail_rate(one, other, 0.0),
            End::Disk(node) => self.update_machine(node, |machine_state| machine_state.disk = 1),
            End::Backlog(node) => self.update_machine(node, |machine_state| machine_state.level0_files = 0),
            End::Clock(node) => self.update_machine(node, |machine_state| machine_state.clock_ms = 0),
            End::Drift(node) => self.update_machine(node, |machine_state| machine_state.drift = 0),
            End::Undrain(node) => self.order(AdminCall::Undrain { node }),
            End::Voters(shard, nodes) => self.order(AdminCall::ChangeVoters { shard, nodes }),
            End::ResumeClients => self.world.state.lock().silent = false,
        }
    }

    /// Returns the signalled nodes that have not been down since, and whether each has stopped.
    fn stop_states(&self, signalled: &[(usize, Arc<Notify>)]) -> Vec<(usize, bool)> {
        let state = self.world.state.lock();
        let is_the_same = |(node, stop): &(usize, Arc<Notify>)| {
            let machine_state = state
                .machine_states
                .get(*node)
                .filter(|machine_state| Arc::ptr_eq(&machine_state.stop, stop) && !self.is_down(*node))?;
            Some((*node, machine_state.stopped))
        };
        signalled.iter().filter_map(is_the_same).collect()
    }

    fn start_all(&mut self, sim: &mut Sim<'_>, signalled: &[(usize, Arc<Notify>)], now: u64) {
        for (node, _) in self.stop_states(signalled) {
            self.end(sim, End::StartStopped(node), now);
        }
    }

    fn update_machine(&self, node: usize, change: impl FnOnce(&mut crate::world::MachineState)) {
        if let Some(machine_state) = self.world.state.lock().machine_states.get_mut(node) {
            change(machine_state);
        }
    }

    fn is_down(&self, node: usize) -> bool {
        self.down.get(node).copied().unwrap_or(true)
    }

    fn crash(&mut self, sim: &mut Sim<'_>, node: usize) {
        if let Some(down) = self.down.get_mut(node)
            && !std::mem::replace(down, true)
        {
            node::crash(&self.world, sim, node);
        }
    }

    /// Starts a node that is down.
    fn start(&mut self, sim: &mut Sim<'_>, node: usize) {
        if let Some(down) = self.down.get_mut(node)
            && std::mem::replace(down, false)
        {
            self.update_machine(node, |machine_state| {
                (machine_state.stopped, machine_state.stop) = (false, Arc::default())
            });
            sim.bounce(name(node));
        }
    }
}

fn pairs<'a>(one: &'a [String], other: &'a [String]) -> impl Iterator<Item = (&'a str, &'a str)> {
    one.iter().flat_map(move |one| other.iter().map(move |other| (one.as_str(), other.as_str())))
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
