//! Chooses and runs the workloads of a seed, beside the register clients. Each has its own host and its own judgement.
//!
//! Most come from the registry of kv-workloads, which states their contract. Those in [`SIMULATION_ONLY`] also need the
//! [`World`].
//!
//! Not here: the register clients (clients) and their watchers (watchers), which share the main history.

mod backups;
mod bulk;
mod encryption;
mod redis;
mod retries;

mod backup_operator;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::LocalBoxFuture;
use kv_workloads::context::{Context, Judgement};
use kv_workloads::registry::{self, lease_reads};

use self::backup_operator::BackupOperator;
use crate::limits::TIMEOUT_MIN;
use crate::node::{REDIS, REDIS_SHARE};
use crate::plan::{BULK, BULK_SHARE, ENCRYPTION, ENCRYPTION_SHARE, Kind, Plan, Shape};
use crate::world::World;

/// Like [`registry::Workload`], with access to the simulated world.
struct Workload {
    name: &'static str,
    share: f64,
    timeout: Duration,
    run: fn(Context, World) -> LocalBoxFuture<'static, anyhow::Result<Judgement>>,
}

const BACKUPS: &str = "backups";

const SIMULATION_ONLY: &[Workload] = &[
    Workload {
        name: REDIS,
        share: REDIS_SHARE,
        timeout: redis::LONG_TIMEOUT,
        run: |context, world| Box::pin(redis::run(context, world)),
    },
    Workload {
        name: BACKUPS,
        share: 0.3,
        timeout: TIMEOUT_MIN,
        run: |context, world| Box::pin(backups::run(context, world)),
    },
    Workload {
        name: BULK,
        share: BULK_SHARE,
        timeout: bulk::LONG_TIMEOUT,
        run: |context, world| Box::pin(bulk::run(context, world)),
    },
    Workload {
        name: ENCRYPTION,
        share: ENCRYPTION_SHARE,
        timeout: TIMEOUT_MIN,
        run: |context, world| Box::pin(encryption::run(context, world)),
    },
    Workload {
        name: retries::NAME,
        share: 0.3,
        timeout: TIMEOUT_MIN,
        run: |context, world| Box::pin(retries::run(context, world)),
    },
];

/// Returns the name of every workload, and the share of the seeds that run it.
fn shares() -> impl Iterator<Item = (&'static str, f64)> {
    let shared = registry::ALL.iter().map(|workload| (workload.name, workload.share));
    shared.chain(SIMULATION_ONLY.iter().map(|workload| (workload.name, workload.share)))
}

/// Returns the names of a seed's workloads. Adding a workload does not change which of the others are chosen.
pub(crate) fn chosen(plan: &Plan) -> impl Iterator<Item = &'static str> {
    shares().filter(|(name, share)| is_chosen(plan, name, *share)).map(|(name, _)| name)
}

fn is_chosen(plan: &Plan, name: &str, share: f64) -> bool {
    let is_drawn = plan.draws(name, share);
    if name == lease_reads::NAME {
        plan.has_resets() && (is_drawn || plan.kinds.contains(&Kind::Depose) || plan.shape() == Shape::Sick)
    } else if name == retries::NAME {
        plan.focus.is_some() && (is_drawn || plan.batch_clients > 0)
    } else {
        is_drawn
    }
}

/// Returns the longest time for which a client of the seed resends a write.
pub(crate) fn longest_timeout(plan: &Plan) -> Duration {
    let shared = registry::ALL.iter().map(|workload| (workload.name, workload.timeout));
    let all = shared.chain(SIMULATION_ONLY.iter().map(|workload| (workload.name, workload.timeout)));
    let timeouts = all.filter(|(name, _)| chosen(plan).any(|other| other == *name)).map(|(_, timeout)| timeout);
    timeouts.fold(TIMEOUT_MIN, Duration::max)
}

/// Returns the names of the workloads that a seed runs in full, and of their optional parts.
fn coverage(plan: &Plan) -> BTreeSet<&'static str> {
    let mut names: BTreeSet<_> = chosen(plan).collect();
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
    let mut missing: BTreeSet<&str> = shares().map(|(name, _)| name).chain([redis::BACKUP]).collect();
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

/// Runs a workload to its end, and records its judgement.
pub(crate) async fn run(world: World, name: &'static str) -> turmoil::Result {
    let context = Context::new(Arc::new(world.clone()), name);
    let ended = if let Some(workload) = registry::ALL.iter().find(|workload| workload.name == name) {
        (workload.run)(context).await
    } else {
        let workload = SIMULATION_ONLY.iter().find(|workload| workload.name == name).ok_or("an unknown workload")?;
        (workload.run)(context, world.clone()).await
    };
    let judgement = ended.unwrap_or_else(Judgement::of_error);
    for violation in &judgement.violations {
        world.violated(format!("workload {name}: {violation}"));
    }
    // Only a workload that failed keeps its history.
    for operation in judgement.history.iter().flat_map(|history| &history.operations) {
        tracing::info!(workload = name, ?operation, "history");
    }
    world.state.lock().workloads.insert(name, judgement);
    Ok(())
}
