//! The state that the simulated nodes share with the run: which node is executing, its disk and clock faults, and the
//! oracle.
//!
//! Invariants: a machine is identified by its Tokio runtime, which ends when the machine crashes. A machine has one
//! data directory at a time, by which the oracle identifies its node. All randomness derives from the seed.
//!
//! Not here: checking invariants (oracle); injecting disk and clock faults (faults).

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kv_node::catalog::view::CatalogView;
use kv_node::config::Config;
use kv_node::node::NodeShared;
use kv_node::security::keyring::Keyring;
use kv_proto::ids::{KeyspaceId, ShardId};
use kv_proto::keys::keyspace_range;
use kv_proto::levels::{FIRST, NEWEST};
use kv_proto::pb::admin::v1::KeyspaceState;
use kv_raft::limits::Limit;
use kv_raft::simulated::{Disk, Event, Write};
use kv_workloads::context::Judgement;
use kv_workloads::environment::Phase;
use kv_workloads::recorder::Recorder;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::runtime::{Handle, Id};
use tokio::sync::Notify;

use crate::oracle::{Loss, Oracle};
use crate::plan::Plan;
use crate::sickness::{Hang, Progress};
use crate::stalls::Stalls;

/// The simulation's state for one machine.
#[derive(Default)]
pub(crate) struct MachineState {
    /// The node's shared state, while it is running.
    pub(crate) shared: Weak<NodeShared>,
    /// Callbacks that discard the node's volatile state when its process ends.
    pub(crate) forget: Vec<Box<dyn FnOnce() + Send>>,
    /// Requests a graceful shutdown.
    pub(crate) stop: Arc<Notify>,
    /// Whether the node has shut down gracefully.
    pub(crate) stopped: bool,
    /// Whether the node's process ended because the cluster needs a newer build.
    too_old: bool,
    /// The feature level of the build that the machine last started, in a run with an upgrade.
    pub(crate) known_level: u32,
    /// The factor by which the disk is slowed.
    pub(crate) disk: u32,
    pub(crate) hang: Hang,
    /// The compaction backlog that flow control sees.
    pub(crate) level0_files: u64,
    /// The offset of the wall clock, in milliseconds.
    pub(crate) clock_ms: i64,
    /// How much faster the clocks run, in thousandths.
    pub(crate) drift: u64,
}

/// The changes that the catalog has shown as done.
#[derive(Debug, Default)]
pub(crate) struct Completed {
    /// The ids of the actions.
    pub(crate) splits: BTreeSet<u64>,
    pub(crate) merges: BTreeSet<u64>,
    pub(crate) is_upgraded: bool,
    /// How often fast failover was turned on or off.
    pub(crate) switches: u64,
}

impl Completed {
    /// Whether each kind of change has happened, as a full seed requires.
    pub(crate) fn has_all(&self) -> bool {
        self.is_upgraded && !self.splits.is_empty() && !self.merges.is_empty()
    }
}

/// The mutable state of the simulation.
pub(crate) struct State {
    pub(crate) oracle: Oracle,
    pub(crate) stalls: Stalls,
    pub(crate) progress: Progress,
    pub(crate) machine_states: Vec<MachineState>,
    pub(crate) phase: Phase,
    pub(crate) completed: Completed,
    /// A key that a workload has just used, by keyspace.
    pub(crate) hot_keys: BTreeMap<String, String>,
    /// How often the nodes took each of the code paths that a campaign must cover.
    pub(crate) paths: BTreeMap<&'static str, u64>,
    /// The judgement of each workload that has ended.
    pub(crate) workloads: BTreeMap<&'static str, Judgement>,
    /// Acknowledged keys whose TTL outlasts the run.
    pub(crate) lasting_keys: Vec<String>,
    /// The simulated time in milliseconds.
    pub(crate) now: u64,
    /// The time at which the faults end.
    pub(crate) heal_at: u64,
    /// Whether clients must pause.
    pub(crate) silent: bool,
    /// Whether clients may only read.
    pub(crate) only_reads: bool,
    /// Whether clients must exit.
    pub(crate) over: bool,
    /// Whether the cluster has served requests. From then on no node bootstraps a new cluster.
    pub(crate) begun: bool,
    /// Whether a node has recorded a feature level above the old build's. From then on no node starts the old build.
    upgraded: bool,
    /// The number of each machine's data directory.
    pub(crate) directory_numbers: Vec<usize>,
    /// The data directories that are stale copies. A node that runs on one must not vote, append entries or serve
    /// reads.
    pub(crate) outdated: BTreeSet<usize>,
    /// The machine of each runtime. A hash map would consume random numbers.
    runtimes: Vec<(Id, usize)>,
    rng: StdRng,
}

/// A handle to the plan and the shared state of a simulation. Clones share the state.
#[derive(Clone)]
pub(crate) struct World {
    pub(crate) plan: Arc<Plan>,
    disks: Arc<Path>,
    /// The main history: that of the register clients and their watchers, with all faults.
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) state: Arc<Mutex<State>>,
}

impl World {
    /// Creates the plan's machines, and a spare one for disk copies. Their data directories are in `disks`.
    pub(crate) fn new(plan: Plan, disks: &Path) -> Self {
        let machine_states = (0..=plan.nodes).map(|_| MachineState { disk: 1, ..MachineState::default() }).collect();
        let state = State {
            oracle: Oracle::default(),
            stalls: Stalls::new(&plan),
            progress: Progress::default(),
            machine_states,
            phase: Phase::Load,
            completed: Completed::default(),
            hot_keys: BTreeMap::new(),
            paths: BTreeMap::new(),
            workloads: BTreeMap::new(),
            lasting_keys: Vec::new(),
            now: 0,
            heal_at: 0,
            silent: false,
            only_reads: false,
            over: false,
            begun: false,
            upgraded: false,
            directory_numbers: (0..=plan.nodes).collect(),
            outdated: BTreeSet::new(),
            runtimes: Vec::new(),
            rng: StdRng::seed_from_u64(plan.seed ^ 0xd15c),
        };
        let recorder = Arc::new(Recorder::with_source("simulation", plan.seed));
        Self { plan: Arc::new(plan), disks: disks.into(), recorder, state: Arc::new(Mutex::new(state)) }
    }

    /// The current data directory of a machine.
    pub(crate) fn data_directory(&self, machine: usize) -> PathBuf {
        let directory = self.state.lock().directory_number(machine);
        self.disks.join(format!("disk{directory}"))
    }

    /// Chooses the build of a process that is starting, and returns its feature level.
    pub(crate) fn known_level(&self, node: usize) -> u32 {
        if !self.plan.upgrades {
            return NEWEST;
        }
        let running = self.running();
        let mut state = self.state.lock();
        state.upgraded |= running.iter().any(|node| node.host.context().data().noted_level() > self.plan.old_level);
        // The first node sets the cluster's initial feature level. For encryption, the upgrade must restart every node
        // with the secret.
        let is_old = !state.begun && (node == 0 || self.plan.encrypts());
        let is_new = state.upgraded || (!is_old && state.rng.random_bool(0.8));
        let level = if is_new { NEWEST } else { self.plan.old_level };
        if let Some(machine_state) = state.machine_states.get_mut(node) {
            machine_state.known_level = level;
        }
        level
    }

    /// The newest catalog that a running node has.
    pub(crate) fn catalog(&self) -> Option<Arc<CatalogView>> {
        self.running().iter().map(|node| node.view.load_full()).max_by_key(|view| view.version())
    }

    /// The active feature level in that catalog.
    pub(crate) fn feature_level(&self) -> u32 {
        self.catalog().map_or(FIRST, |view| view.feature_levels().0)
    }

    /// The keyring of a node that starts. The cluster is created without the secret, so it needs no TLS.
    pub(crate) fn keyring(&self, config: &Config) -> Result<Arc<Keyring>, String> {
        if !self.plan.encrypts() || !self.state.lock().begun {
            return Ok(Arc::default());
        }
        let config = Config { cluster_secret_file: self.secret_file(), ..config.clone() };
        Keyring::open(&config).map(Arc::new).map_err(|error| error.to_string())
    }

    /// The file of the cluster secret, in a run with encryption.
    pub(crate) fn secret_file(&self) -> PathBuf {
        self.disks.join("secret")
    }

    /// Records that the node's process ended because the cluster needs a newer build. No node starts the old build
    /// afterwards.
    pub(crate) fn require_newer_build(&self, node: usize) {
        let mut state = self.state.lock();
        state.upgraded = true;
        if let Some(machine_state) = state.machine_states.get_mut(node) {
            machine_state.too_old = true;
        }
    }

    /// The nodes that have ended for lack of a newer build since the last call.
    pub(crate) fn take_too_old(&self) -> Vec<usize> {
        let too_old = |(node, machine_state): (usize, &mut MachineState)| {
            std::mem::take(&mut machine_state.too_old).then_some(node)
        };
        self.state.lock().machine_states.iter_mut().enumerate().filter_map(too_old).collect()
    }

    /// Associates the caller's runtime with this node.
    pub(crate) fn enter(&self, node: usize) {
        self.state.lock().runtimes.push((Handle::current().id(), node));
    }

    /// Records a violation, which fails the run.
    pub(crate) fn violated(&self, message: String) {
        self.state.lock().oracle.violated(message);
    }

    /// Whether the seed has stalls, and is between its first fault and its heal.
    pub(crate) fn are_stalls_active(&self) -> bool {
        let state = self.state.lock();
        state.stalls.is_active(state.now)
    }

    /// Records the losses that the oracle has found as violations, unless their keyspace was deleted.
    pub(crate) fn judge_losses(&self) {
        if self.state.lock().oracle.losses.is_empty() {
            return;
        }
        let Some(view) = self.catalog() else { return };
        let losses = std::mem::take(&mut self.state.lock().oracle.losses);
        for Loss { range, message } in losses {
            let mut kept = view.catalog().keyspaces.iter().filter(|kept| kept.state() != KeyspaceState::Deleting);
            if kept.any(|kept| keyspace_range(KeyspaceId(kept.keyspace_id)).covers(&range)) {
                self.violated(message);
            }
        }
    }

    /// The simulated time in milliseconds, and this node's clock drift in thousandths.
    pub(crate) fn time(&self, node: usize) -> (u64, u64) {
        let state = self.state.lock();
        (state.now, state.machine_states.get(node).map_or(0, |machine_state| machine_state.drift))
    }

    /// The machine and shard of every replica that considers itself a leader.
    pub(crate) fn leaders(&self) -> Vec<(usize, ShardId)> {
        let running: Vec<_> = self
            .state
            .lock()
            .machine_states
            .iter()
            .map(|machine_state| machine_state.shared.upgrade())
            .enumerate()
            .collect();
        let led = |(node, shared): (usize, Option<Arc<NodeShared>>)| {
            let replicas = shared.map(|shared| shared.host.replicas()).unwrap_or_default();
            replicas.into_iter().filter(|replica| replica.is_leader()).map(move |replica| (node, replica.shard()))
        };
        running.into_iter().flat_map(led).collect()
    }

    /// The running nodes, in the order of their machines.
    pub(crate) fn running(&self) -> Vec<Arc<NodeShared>> {
        self.state.lock().machine_states.iter().filter_map(|machine_state| machine_state.shared.upgrade()).collect()
    }
}

impl State {
    /// The machine whose code is executing, or `None` for a client.
    pub(crate) fn node(&self) -> Option<usize> {
        let id = Handle::try_current().ok()?.id();
        self.runtimes.iter().rev().find(|(runtime, _)| *runtime == id).map(|(_, machine)| *machine)
    }

    /// The number of a machine's data directory.
    pub(crate) fn directory_number(&self, machine: usize) -> usize {
        self.directory_numbers.get(machine).copied().unwrap_or(machine)
    }

    fn current_machine(&self) -> Option<&MachineState> {
        self.machine_states.get(self.node()?)
    }
}

impl kv_raft::simulated::World for World {
    fn saw(&self, shard: ShardId, event: Event<'_>) {
        let mut state = self.state.lock();
        if let Some(machine) = state.node() {
            let directory = state.directory_number(machine);
            let takes_part = matches!(
                event,
                Event::Written { write: Write::Entries(_) | Write::Vote(_), .. } | Event::Served { .. }
            );
            if takes_part && state.outdated.contains(&directory) {
                state.oracle.violated(format!(
                    "a node participates with a stale copy of its data directory: shard {shard}, {event:?}"
                ));
            }
            state.oracle.saw(directory, shard, &event);
            if state.stalls.is_active(state.now) {
                state.stalls.saw(machine, shard, &event);
            }
        }
    }

    fn began(&self, forget: Box<dyn FnOnce() + Send>) {
        let mut state = self.state.lock();
        let node = state.node();
        if let Some(machine_state) = node.and_then(|node| state.machine_states.get_mut(node)) {
            machine_state.forget.push(forget);
        }
    }

    fn read_begins(&self, shard: ShardId) -> u64 {
        self.state.lock().oracle.applied_anywhere(shard)
    }

    fn delay(&self, step: Disk) -> Duration {
        let mut state = self.state.lock();
        let slow = state.current_machine().map_or(1, |machine_state| machine_state.disk);
        let longest = match step {
            Disk::Work => Duration::from_millis(2),
            Disk::BeforeWrite | Disk::BeforeAnswer => self.plan.fsync / 2,
        };
        let hang = state.current_machine().map(|machine_state| machine_state.hang);
        let hang = hang.filter(|hang| step != Disk::Work || hang.stops_all_work);
        let hung_ms = hang.map_or(0, |hang| hang.until.saturating_sub(state.now));
        Duration::from_millis(hung_ms) + longest.mul_f64(state.rng.random()) * slow
    }

    fn stall(&self, point: &'static str, shard: Option<ShardId>) -> Option<Duration> {
        let mut state = self.state.lock();
        let now = state.now;
        let machine = state.stalls.is_active(now).then(|| state.node())??;
        state.stalls.reach(&self.plan, now, point, machine, shard)
    }

    fn clock_offset_ms(&self) -> i64 {
        let state = self.state.lock();
        let Some(machine) = state.node() else { return 0 };
        let skew_ms = self.plan.skews_ms.get(machine).copied().unwrap_or_default();
        skew_ms + state.machine_states.get(machine).map_or(0, |machine_state| machine_state.clock_ms)
    }

    fn level0_files(&self) -> u64 {
        self.state.lock().current_machine().map_or(0, |machine_state| machine_state.level0_files)
    }

    fn purges_eagerly(&self) -> bool {
        self.plan.purges_eagerly
    }

    fn limit(&self, limit: Limit, real: u64) -> u64 {
        self.plan.limits.value(limit, real)
    }

    fn count(&self, path: &'static str) {
        *self.state.lock().paths.entry(path).or_default() += 1;
    }

    fn tick_phase(&self) -> Duration {
        // Each node of a cluster gets a different phase within the 100 ms tick.
        Duration::from_millis(self.state.lock().node().map_or(0, |node| node as u64 * 37 % 100))
    }
}
