//! The registry of workloads that run beside the register clients, each on a host of its own and with its own verdict.
//!
//! A workload starts with the faults, issues requests while [`Context::proceed`] returns true, waits for
//! [`Context::healed`], reads the final state and returns its [`Judgement`]. To add one, give it a row in [`ALL`].
//!
//! Invariants: a workload that returns an error, or does not end in time after the heal, fails the seed.
//!
//! Not here: the register clients (clients) and their watchers (watchers), which share one history.

mod backups;
mod consumers;
mod counters;
mod deletes;
mod encryption;
mod leases;
mod locks;
mod ranges;
mod reads;
mod redis;

mod backup_operator;
mod recorder;
pub(crate) mod context;

use std::collections::BTreeSet;

use anyhow::Context as _;
use futures::future::LocalBoxFuture;

use self::backup_operator::BackupOperator;
use self::context::{Context, Judgement};
use crate::node::{REDIS, REDIS_SHARE};
use crate::plan::{ENCRYPTION, ENCRYPTION_SHARE, Plan};
use crate::world::World;

/// A row of the registry.
pub(crate) struct Workload {
    /// Names its host, and its count in the records.
    pub(crate) name: &'static str,
    /// The share of seeds that run it.
    share: f64,
    run: fn(Context) -> LocalBoxFuture<'static, anyhow::Result<Judgement>>,
}

const BACKUPS: &str = "backups";

const ALL: &[Workload] = &[
    Workload { name: "deletes", share: 0.3, run: |context| Box::pin(deletes::run(context)) },
    Workload { name: "counters", share: 0.3, run: |context| Box::pin(counters::run(context)) },
    Workload { name: "ranges", share: 0.3, run: |context| Box::pin(ranges::run(context)) },
    Workload { name: "snapshots", share: 0.3, run: |context| Box::pin(reads::snapshots(context)) },
    Workload { name: "stale_reads", share: 0.3, run: |context| Box::pin(reads::stale(context)) },
    Workload { name: "leases", share: 0.3, run: |context| Box::pin(leases::run(context)) },
    Workload { name: "locks", share: 0.3, run: |context| Box::pin(locks::run(context)) },
    Workload { name: "consumers", share: 0.3, run: |context| Box::pin(consumers::run(context)) },
    Workload { name: REDIS, share: REDIS_SHARE, run: |context| Box::pin(redis::run(context)) },
    Workload { name: BACKUPS, share: 0.3, run: |context| Box::pin(backups::run(context)) },
    Workload { name: ENCRYPTION, share: ENCRYPTION_SHARE, run: |context| Box::pin(encryption::run(context)) },
];

/// The workloads of a seed. Adding a workload does not change which of the others are chosen.
pub(crate) fn chosen(plan: &Plan) -> impl Iterator<Item = &'static Workload> {
    ALL.iter().filter(|workload| plan.draws(workload.name, workload.share))
}

/// Returns the names of the workloads that a seed runs in full, and of their optional parts.
fn coverage(plan: &Plan) -> BTreeSet<&'static str> {
    let mut names: BTreeSet<_> = chosen(plan).map(|workload| workload.name).collect();
    if !BackupOperator::is_simulated(plan) {
        names.remove(BACKUPS);
    } else if names.contains(REDIS) && redis::draws_backup(plan) {
        names.insert(redis::BACKUP);
    }
    names
}

/// Chooses a few of the plans that together run every workload and a Redis backup, and returns their seeds.
pub(crate) fn covering_seeds(plans: &[Plan]) -> anyhow::Result<Vec<u64>> {
    let coverages: Vec<_> = plans.iter().map(|plan| (plan.seed, coverage(plan))).collect();
    let mut missing: BTreeSet<&str> = ALL.iter().map(|workload| workload.name).chain([redis::BACKUP]).collect();
    let mut seeds = Vec::new();
    while let Some(&next) = missing.first() {
        let candidates = coverages.iter().filter(|(_, names)| names.contains(next));
        let best = candidates.max_by_key(|(_, names)| names.intersection(&missing).count());
        let (seed, names) = best.with_context(|| format!("no seed runs {next}"))?;
        missing.retain(|name| !names.contains(name));
        seeds.push(*seed);
    }
    Ok(seeds)
}

/// Runs a workload to its end, and records its verdict.
pub(crate) async fn run(world: World, workload: &'static Workload) -> turmoil::Result {
    let name = workload.name;
    let failed = |error| Judgement { operations: 0, violations: vec![format!("{error:#}")] };
    let judgement = (workload.run)(Context::new(world.clone(), name)).await.unwrap_or_else(failed);
    for violation in judgement.violations {
        world.violated(format!("workload {name}: {violation}"));
    }
    world.state.lock().workloads.insert(name, judgement.operations);
    Ok(())
}
