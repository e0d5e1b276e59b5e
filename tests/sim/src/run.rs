//! Runs one seed: starts a cluster, injects faults under load and heals it. The cluster must then serve again, and its
//! replicas must agree.
//!
//! Invariants: libc's clock advances with the simulation, one millisecond per step; the first violation ends the run.
//!
//! Not here: many seeds (campaign).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use kv_checkers::history::ApplyStatus;
use kv_checkers::{feed_complete, verdict};
use kv_net::tls::secret::ClusterSecret;
use kv_proto::ids::ShardId;
use kv_workloads::context::Judgement;
use kv_workloads::environment::Phase;
use serde_json::{Value, json};
use turmoil::Sim;

use crate::clients;
use crate::faults::{self, Faults};
use crate::limits::Limits;
use crate::node;
use crate::operator;
use crate::plan::{Plan, Shape};
use crate::progress;
use crate::times;
use crate::watchers;
use crate::workloads;
use crate::world::World;

/// The simulated time of one step.
const TICK: Duration = Duration::from_millis(1);
/// Until a new cluster serves. This and the following timeouts are in simulated milliseconds.
const START_TIMEOUT_MS: u64 = 30_000;
/// Until a full seed has had its upgrade, a split and a merge, once the faults have ended.
const CHANGES_TIMEOUT_MS: u64 = 90_000;
/// Until the register clients have ended their last operation, which is at most a connection and two requests.
const RESPONSE_TIMEOUT_MS: u64 = 6_000;
/// Until a healed cluster serves every key.
const RECOVERY_TIMEOUT_MS: u64 = 30_000;
/// Until every workload has returned its judgement.
const JUDGEMENT_TIMEOUT_MS: u64 = 120_000;
/// Until the replicas agree, plus the time to send [`SNAPSHOT_BYTES`] at the planned rate.
const AGREEMENT_TIMEOUT_MS: u64 = 60_000;
const SNAPSHOT_BYTES: u64 = 1 << 20;
/// Until no configuration is joint.
const VOTERS_TIMEOUT_MS: u64 = 30_000;
/// Until every node has the true time.
const CLOCKS_TIMEOUT_MS: u64 = 10_000;
/// Until the watchers have received all events.
const DELIVERY_TIMEOUT_MS: u64 = 30_000;

struct Run {
    world: World,
    sim: Sim<'static>,
    now: u64,
    /// The load had to continue after the faults, because a required change was missing.
    is_extended: bool,
}

/// Runs a seed with the nodes' files in the empty directory `disks`, and returns its report.
pub(crate) fn run(seed: u64, ticks: u64, disks: &Path) -> Result<Value> {
    let mut plan = Plan::draw(seed, ticks);
    if plan.focus.is_some() {
        plan.limits = Limits::draw(plan.rng("limits"), workloads::longest_timeout(&plan));
    }
    tracing::info!(?plan, "begins");
    let world = World::new(plan, disks);
    if world.plan.encrypts() {
        std::fs::write(world.secret_file(), ClusterSecret::generate()?.reveal())?;
    }
    kv_raft::simulated::begin(Box::new(world.clone()));
    let mut run = Run { sim: network(&world.plan), world, now: 0, is_extended: false };
    let (mut faults, orders) = Faults::new(&run.world);
    run.add_hosts(orders);
    run.run_phases(&mut faults);
    Ok(run.summary(&faults))
}

fn network(plan: &Plan) -> Sim<'static> {
    turmoil::Builder::new()
        .rng_seed(plan.seed)
        .tick_duration(TICK)
        .simulation_duration(Duration::from_secs(24 * 3600))
        .min_message_latency(Duration::ZERO)
        .max_message_latency(plan.latency)
        .tcp_capacity(1024)
        .enable_random_order()
        .build()
}

impl Run {
    fn add_hosts(&mut self, orders: tokio::sync::mpsc::Receiver<faults::AdminCall>) {
        for number in 0..=self.world.plan.nodes {
            let world = self.world.clone();
            self.sim.host(node::name(number), move || node::run(world.clone(), number));
        }
        // The machine for copied disks stays off until a fault makes a copy.
        self.sim.crash(node::name(self.world.plan.nodes));
        for client in 0..self.world.plan.clients {
            self.sim.client(format!("c{client}"), clients::run(self.world.clone(), client));
        }
        if self.world.plan.batch_clients > 0 {
            self.sim.client("batches", clients::run_batches(self.world.clone()));
        }
        for watcher in 0..self.world.plan.watchers {
            self.sim.client(format!("w{watcher}"), watchers::run(self.world.clone(), watcher));
        }
        self.sim.client("admin", faults::send_admin_calls(self.world.clone(), orders));
        self.world.state.lock().silent = true;
    }

    fn run_phases(&mut self, faults: &mut Faults) {
        if !self.await_availability("a new cluster serves", START_TIMEOUT_MS, "begin") {
            return;
        }
        {
            let mut state = self.world.state.lock();
            (state.silent, state.begun) = (false, true);
        }
        for name in workloads::chosen(&self.world.plan) {
            self.sim.client(name, workloads::run(self.world.clone(), name));
        }
        if self.world.plan.is_full() {
            self.sim.client("operator", operator::run(self.world.clone()));
        }
        if self.world.plan.has_resets() {
            self.sim.client("switcher", operator::switch_failover(self.world.clone()));
        }
        if self.world.plan.shape() == Shape::Sick {
            self.sim.client("progress", progress::run(self.world.clone()));
        }
        let end = self.now + self.world.plan.ticks;
        self.world.state.lock().heal_at = end;
        if self.world.plan.focus.is_some() {
            self.world.state.lock().stalls.begin(end);
        }
        while self.now < end {
            faults.tick(&mut self.sim, self.now);
            if !self.step() {
                return;
            }
        }
        faults.heal(&mut self.sim, self.now);
        if self.world.plan.is_full() && !self.complete_changes(faults) {
            return;
        }
        self.world.state.lock().silent = true;
        self.world.state.lock().phase = Phase::Healing;
        if !self.await_responses() {
            return;
        }
        if !self.await_availability("a healed cluster serves", RECOVERY_TIMEOUT_MS, "heal") {
            return;
        }
        self.world.state.lock().phase = Phase::Healed;
        if !self.finish_workloads() {
            return;
        }
        self.await_agreement();
        self.await_settled_voters();
        self.await_clocks();
        self.await_watchers();
        let judgement = Judgement::from(self.world.recorder.with(|history| verdict::judge(history)));
        let mut state = self.world.state.lock();
        state.over = true;
        state.oracle.violations.extend_from_slice(&judgement.violations);
        state.workloads.insert("registers", judgement);
    }

    /// Continues the load until the upgrade, a split and a merge are done. Dense faults can prevent all three.
    fn complete_changes(&mut self, faults: &mut Faults) -> bool {
        let end = self.now + CHANGES_TIMEOUT_MS;
        while !self.world.state.lock().completed.has_all() {
            self.is_extended = true;
            if self.now > end {
                let actions = self.world.catalog().map(|view| view.catalog().actions.last().cloned());
                self.world.violated(format!(
                    "not within {CHANGES_TIMEOUT_MS} ms: an upgrade, a split and a merge; last action: {actions:?}"
                ));
            }
            faults.tick(&mut self.sim, self.now);
            if !self.step() {
                return false;
            }
        }
        faults.heal(&mut self.sim, self.now);
        true
    }

    /// Runs until every workload has returned its judgement.
    fn finish_workloads(&mut self) -> bool {
        let end = self.now + JUDGEMENT_TIMEOUT_MS;
        let world = self.world.clone();
        for name in workloads::chosen(&world.plan) {
            while !world.state.lock().workloads.contains_key(name) {
                if self.now > end {
                    world.violated(format!("not within {JUDGEMENT_TIMEOUT_MS} ms: workload {name} ends"));
                }
                if !self.step() {
                    return false;
                }
            }
        }
        true
    }

    /// Simulates one millisecond. Returns false once there is a violation.
    fn step(&mut self) -> bool {
        // Advances the simulated clocks of libc.
        std::thread::sleep(TICK);
        self.now += 1;
        self.world.state.lock().now = self.now;
        if let Err(error) = self.sim.step() {
            self.world.violated(format!("a host ended: {error}"));
        }
        node::start_newer_builds(&self.world, &mut self.sim);
        self.world.judge_losses();
        self.world.state.lock().oracle.violations.is_empty()
    }

    /// Runs until no request is in flight, so that the final reads follow every write.
    fn await_responses(&mut self) -> bool {
        let end = self.now + RESPONSE_TIMEOUT_MS;
        while self.world.recorder.has_requests_in_flight() {
            if self.now > end {
                self.world
                    .violated(format!("not within {RESPONSE_TIMEOUT_MS} ms: every request has an answer or an error"));
            }
            if !self.step() {
                return false;
            }
        }
        true
    }

    /// Repeats the availability check on a new host until it succeeds or the time is up.
    fn await_availability(&mut self, description: &str, timeout_ms: u64, host: &str) -> bool {
        let has_served = Rc::new(Cell::new(false));
        let (world, done) = (self.world.clone(), Rc::clone(&has_served));
        self.sim.client(host, async move {
            while let Err(error) = clients::check_availability(world.clone()).await {
                tracing::info!(%error, "the cluster does not serve yet");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            done.set(true);
            Ok(())
        });
        let end = self.now + timeout_ms;
        while !has_served.get() {
            if self.now > end {
                self.world.violated(format!("not within {timeout_ms} ms: {description}"));
            }
            if !self.step() {
                return false;
            }
        }
        true
    }

    /// Runs until the replicas of each shard have applied the same entries, and checks that their data is equal.
    fn await_agreement(&mut self) {
        let timeout_ms = AGREEMENT_TIMEOUT_MS + SNAPSHOT_BYTES * 1000 / self.world.plan.snapshot_bytes_per_second;
        let end = self.now + timeout_ms;
        loop {
            if self.now.is_multiple_of(100) {
                match self.compare_replicas() {
                    Ok(true) => return,
                    Ok(false) => {}
                    Err(why) => self.world.violated(why),
                }
            }
            if self.now > end {
                self.world.violated(format!("not within {timeout_ms} ms: replicas applied the same entries"));
            }
            if !self.step() {
                return;
            }
        }
    }

    /// Runs until every change of voters has left its joint configuration.
    fn await_settled_voters(&mut self) {
        let end = self.now + VOTERS_TIMEOUT_MS;
        loop {
            let Some(shard) = self.world.state.lock().oracle.joint_shard() else { return };
            if self.now > end {
                let message =
                    format!("not within {VOTERS_TIMEOUT_MS} ms: shard {shard} leaves its joint configuration");
                self.world.violated(message);
            }
            if !self.step() {
                return;
            }
        }
    }

    /// Runs until every node has followed the step of its clock.
    fn await_clocks(&mut self) {
        let end = self.now + CLOCKS_TIMEOUT_MS;
        while !times::are_correct(&self.world) {
            if self.now > end {
                self.world.violated(format!("not within {CLOCKS_TIMEOUT_MS} ms: every node has the true time"));
            }
            if !self.step() {
                return;
            }
        }
    }

    /// Runs until the watchers have received all events. After a timeout, the checker reports the missing ones.
    fn await_watchers(&mut self) {
        let end = self.now + DELIVERY_TIMEOUT_MS;
        while self.now < end {
            if self.now.is_multiple_of(100)
                && self.world.recorder.with(|history| feed_complete::check(history).1.is_empty())
                || !self.step()
            {
                return;
            }
        }
    }

    /// Returns whether all replicas have applied the same entries. Fails if two have, but hold different data.
    fn compare_replicas(&self) -> Result<bool, String> {
        let running = self.world.running();
        let mut shards: BTreeMap<ShardId, Vec<(String, Option<String>, u64)>> = BTreeMap::new();
        for shared in &running {
            for replica in shared.host.replicas() {
                let shard = replica.shard();
                let (applied, digest) = match shared.host.context().data().checksum(shard) {
                    Ok(sum) => sum,
                    Err(error) => return Err(format!("shard {shard} has no checksum: {error}")),
                };
                let applied = applied.map(|applied| applied.to_string());
                shards.entry(shard).or_default().push((shared.config.advertise.clone(), applied, digest));
            }
        }
        let mut same = true;
        for (shard, sums) in shards {
            for (one, other) in sums.iter().zip(sums.iter().skip(1)) {
                same &= (&one.1, one.2) == (&other.1, other.2);
                // Before its first entry, a learner is empty, whereas a replica that a split has created has data.
                if one.1.is_some() && one.1 == other.1 && one.2 != other.2 {
                    return Err(format!("replicas of shard {shard} differ: {sums:?}"));
                }
            }
        }
        Ok(same && running.len() == self.world.plan.nodes)
    }

    fn summary(&self, faults: &Faults) -> Value {
        let mut state = self.world.state.lock();
        let history = self.world.recorder.take();
        for operation in &history.operations {
            state.oracle.mix(format!("{operation:?}").as_bytes());
        }
        for feed in &history.feeds {
            state.oracle.mix(format!("{feed:?}").as_bytes());
        }
        let counts = state.oracle.counts;
        let reactions = faults.reaction_count;
        let mut faults: BTreeMap<&str, u64> = faults.counts.iter().map(|(kind, count)| (kind.name(), *count)).collect();
        let completed = &state.completed;
        faults.extend([
            ("stalls", state.stalls.count),
            ("reactions", reactions),
            ("splits_done", completed.splits.len() as u64),
            ("merges_done", completed.merges.len() as u64),
            ("switches_done", completed.switches),
            ("upgrades_done", u64::from(completed.is_upgraded)),
        ]);
        let mut judged = BTreeMap::from([
            ("steps", counts.steps),
            ("applied", counts.applied),
            ("elections", counts.elections),
            ("snapshots", counts.snapshots),
            ("reads", counts.reads),
            ("recoveries", counts.recoveries),
            ("lasting_keys", state.lasting_keys.len() as u64),
        ]);
        judged.extend((state.progress.writes > 0).then_some(("progress", state.progress.writes)));
        let mut workloads = BTreeMap::new();
        for (name, judgement) in &state.workloads {
            workloads.insert(*name, judgement.operations);
            for (checker, count) in judgement.checkers.iter().filter(|(_, count)| **count > 0) {
                *judged.entry(checker).or_default() += *count as u64;
            }
        }
        let mut paths = state.paths.clone();
        let increments = workloads.get("counters").map_or(0, |operations| *operations as u64);
        paths.extend([("increments", increments), ("ingested_snapshots", counts.snapshots)]);
        let count = |apply_status| {
            history.operations.iter().filter(|operation| operation.outcome.apply_status() == apply_status).count()
        };
        json!({
            "seed": self.world.plan.seed,
            "shape": format!("{:?}", self.world.plan.shape()),
            "focus": self.world.plan.focus.map(|focus| format!("{focus:?}")),
            "simulated_ms": self.now,
            "extended": self.is_extended,
            "operations": {
                "done": count(ApplyStatus::Applied),
                "not_done": count(ApplyStatus::NotApplied),
                "unknown": count(ApplyStatus::Unknown),
            },
            "faults": faults,
            "judged": judged,
            "paths": paths,
            "maxima": state.progress.maxima,
            "workloads": workloads,
            "trace": format!("{:016x}", state.oracle.trace_hash()),
            "violations": state.oracle.violations,
        })
    }
}
