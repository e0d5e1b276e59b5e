//! One seed: a cluster is made, faults happen to it under load, it is healed, and it must serve again and agree.
//!
//! Invariants: the clock of libc moves with the simulation, a millisecond a step; the first violation ends the run.
//!
//! Not here: many seeds (campaign).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use anyhow::Result;
use kv_checkers::history::Fate;
use kv_net::tls::secret::ClusterSecret;
use kv_proto::ids::ShardId;
use serde_json::{Value, json};
use turmoil::Sim;

use crate::clients;
use crate::faults::{self, Faults};
use crate::node;
use crate::operator;
use crate::plan::{Plan, Shape};
use crate::times;
use crate::watchers;
use crate::workloads;
use crate::world::{Phase, World};

/// One step.
const TICK: Duration = Duration::from_millis(1);
/// A new cluster serves by then.
const BEGIN_WITHIN: u64 = 30_000;
/// Without faults, a full seed has had its upgrade, a split and a merge by then.
const COMPLETE_WITHIN: u64 = 90_000;
/// What clients ask at most before they look up: to connect, and two requests of two seconds each.
const ANSWER_WITHIN: u64 = 6_000;
/// A healed cluster serves every key by then.
const SERVE_WITHIN: u64 = 30_000;
/// Every workload has read the final state by then.
const JUDGE_WITHIN: u64 = 120_000;
/// Its replicas agree by then, plus the time to send snapshots of so many bytes at the planned rate.
const AGREE_WITHIN: u64 = 60_000;
const SNAPSHOT_BYTES: u64 = 1 << 20;
/// Every node has the true time by then.
const CLOCKS_WITHIN: u64 = 10_000;
/// Those who watch have been told of everything by then.
const TELL_WITHIN: u64 = 30_000;

struct Run {
    world: World,
    sim: Sim<'static>,
    now: u64,
    /// The load had to continue after the faults, because a required change was missing.
    is_extended: bool,
}

/// Runs a seed with the nodes' files in the empty directory `disks`, and returns its report.
pub(crate) fn run(seed: u64, ticks: u64, disks: &Path) -> Result<Value> {
    let plan = Plan::draw(seed, ticks);
    tracing::info!(?plan, "begins");
    let world = World::new(plan, disks);
    if world.plan.encrypts() {
        std::fs::write(world.secret_file(), ClusterSecret::generate()?.reveal())?;
    }
    kv_raft::simulated::begin(Box::new(world.clone()));
    let mut run = Run { sim: network(&world.plan), world, now: 0, is_extended: false };
    let (mut faults, orders) = Faults::new(&run.world);
    run.people(orders);
    run.all(&mut faults);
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
    fn people(&mut self, orders: tokio::sync::mpsc::Receiver<faults::Order>) {
        for number in 0..=self.world.plan.nodes {
            let world = self.world.clone();
            self.sim.host(node::name(number), move || node::run(world.clone(), number));
        }
        // The machine for copies is off until there is one.
        self.sim.crash(node::name(self.world.plan.nodes));
        for client in 0..self.world.plan.clients {
            self.sim.client(format!("c{client}"), clients::run(self.world.clone(), client));
        }
        for watcher in 0..self.world.plan.watchers {
            self.sim.client(format!("w{watcher}"), watchers::run(self.world.clone(), watcher));
        }
        self.sim.client("admin", faults::carry_out(self.world.clone(), orders));
        self.world.state.lock().silent = true;
    }

    fn all(&mut self, faults: &mut Faults) {
        if !self.until("a new cluster serves", BEGIN_WITHIN, "begin") {
            return;
        }
        {
            let mut state = self.world.state.lock();
            (state.silent, state.begun) = (false, true);
        }
        for workload in workloads::chosen(&self.world.plan) {
            self.sim.client(workload.name, workloads::run(self.world.clone(), workload));
        }
        if self.world.plan.is_full() {
            self.sim.client("operator", operator::run(self.world.clone()));
        }
        let end = self.now + self.world.plan.ticks;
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
        if !self.answered() {
            return;
        }
        if !self.until("a healed cluster serves", SERVE_WITHIN, "heal") {
            return;
        }
        self.world.state.lock().phase = Phase::Healed;
        if !self.finish_workloads() {
            return;
        }
        self.agree();
        self.follow_clocks();
        self.tell();
        let mut state = self.world.state.lock();
        state.over = true;
        let (operations, broken) = state.history.judge();
        state.workloads.insert("registers", operations);
        state.oracle.violations.extend(broken);
    }

    /// Continues the load until the upgrade, a split and a merge are done. Dense faults can prevent all three.
    fn complete_changes(&mut self, faults: &mut Faults) -> bool {
        let end = self.now + COMPLETE_WITHIN;
        while !self.world.state.lock().completed.has_all() {
            self.is_extended = true;
            if self.now > end {
                let actions = self.world.catalog().map(|view| view.catalog().actions.last().cloned());
                self.world.violated(format!(
                    "not within {COMPLETE_WITHIN} ms: an upgrade, a split and a merge; last action: {actions:?}"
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

    /// Until every workload has given its verdict.
    fn finish_workloads(&mut self) -> bool {
        let end = self.now + JUDGE_WITHIN;
        let world = self.world.clone();
        for workload in workloads::chosen(&world.plan) {
            while !world.state.lock().workloads.contains_key(workload.name) {
                if self.now > end {
                    world.violated(format!("not within {JUDGE_WITHIN} ms: workload {} ends", workload.name));
                }
                if !self.step() {
                    return false;
                }
            }
        }
        true
    }

    /// One millisecond; false once something is broken.
    fn step(&mut self) -> bool {
        // Moves the clocks of libc.
        std::thread::sleep(TICK);
        self.now += 1;
        self.world.state.lock().now = self.now;
        if let Err(error) = self.sim.step() {
            self.world.violated(format!("a host ended: {error}"));
        }
        node::start_newer_builds(&self.world, &mut self.sim);
        self.world.state.lock().oracle.violations.is_empty()
    }

    /// Every request ends by its deadline. What ended is read again afterwards.
    fn answered(&mut self) -> bool {
        let end = self.now + ANSWER_WITHIN;
        while self.world.state.lock().history.waits() {
            if self.now > end {
                self.world.violated(format!("not within {ANSWER_WITHIN} ms: every request has an answer or an error"));
            }
            if !self.step() {
                return false;
            }
        }
        true
    }

    /// Clients prove that every key is served, again and again until it succeeds or the time is up.
    fn until(&mut self, what: &str, within: u64, client: &str) -> bool {
        let proved = Rc::new(Cell::new(false));
        let (world, done) = (self.world.clone(), Rc::clone(&proved));
        self.sim.client(client, async move {
            while let Err(error) = clients::prove(world.clone()).await {
                tracing::info!(%error, "not yet");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            done.set(true);
            Ok(())
        });
        let end = self.now + within;
        while !proved.get() {
            if self.now > end {
                self.world.violated(format!("not within {within} ms: {what}"));
            }
            if !self.step() {
                return false;
            }
        }
        true
    }

    /// Replicas of a shard that applied the same entries hold the same.
    fn agree(&mut self) {
        let within = AGREE_WITHIN + SNAPSHOT_BYTES * 1000 / self.world.plan.snapshot_bytes_per_second;
        let end = self.now + within;
        loop {
            if self.now.is_multiple_of(100) {
                match self.compared() {
                    Ok(true) => return,
                    Ok(false) => {}
                    Err(why) => self.world.violated(why),
                }
            }
            if self.now > end {
                self.world.violated(format!("not within {within} ms: replicas applied the same entries"));
            }
            if !self.step() {
                return;
            }
        }
    }

    /// Until every node has followed the step of its clock.
    fn follow_clocks(&mut self) {
        let end = self.now + CLOCKS_WITHIN;
        while !times::are_right(&self.world) {
            if self.now > end {
                self.world.violated(format!("not within {CLOCKS_WITHIN} ms: every node has the true time"));
            }
            if !self.step() {
                return;
            }
        }
    }

    /// Until those who watch have been told of everything; what is missing in the end, the judgement says.
    fn tell(&mut self) {
        let end = self.now + TELL_WITHIN;
        while self.now < end {
            if self.now.is_multiple_of(100) && self.world.state.lock().history.is_told() || !self.step() {
                return;
            }
        }
    }

    /// Whether all replicas applied the same; an error if they hold different state after it.
    fn compared(&self) -> Result<bool, String> {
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
                same &= one.1 == other.1;
                if one.1 == other.1 && one.2 != other.2 {
                    return Err(format!("replicas of shard {shard} differ: {sums:?}"));
                }
            }
        }
        Ok(same && running.len() == self.world.plan.nodes)
    }

    fn summary(&self, faults: &Faults) -> Value {
        let mut state = self.world.state.lock();
        let state = &mut *state;
        for operation in state.history.operations() {
            state.oracle.mix(format!("{operation:?}").as_bytes());
        }
        for feed in state.history.feeds() {
            state.oracle.mix(format!("{feed:?}").as_bytes());
        }
        let (counts, history) = (state.oracle.counts, &state.history);
        let mut faults: BTreeMap<&str, u64> = faults.counts.iter().map(|(kind, count)| (kind.name(), *count)).collect();
        let completed = &state.completed;
        faults.extend([
            ("splits_done", completed.splits.len() as u64),
            ("merges_done", completed.merges.len() as u64),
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
        judged.extend(history.judged());
        json!({
            "seed": self.world.plan.seed,
            "shape": format!("{:?}", Shape::of(self.world.plan.seed)),
            "simulated_ms": self.now,
            "extended": self.is_extended,
            "operations": {
                "done": history.count(Fate::Applied),
                "not_done": history.count(Fate::NotApplied),
                "unknown": history.count(Fate::Unknown),
            },
            "faults": faults,
            "judged": judged,
            "workloads": state.workloads,
            "trace": format!("{:016x}", state.oracle.trace_hash()),
            "violations": state.oracle.violations,
        })
    }
}
