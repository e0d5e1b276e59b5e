//! The workloads that storms and the simulation run beside their main load, each with its own history and checkers.
//!
//! A workload starts with the faults, issues requests while [`Context::pace`] returns true, waits for
//! [`Context::healed`], reads the final state and returns its [`Judgement`]. To add one, declare its module here and
//! give it a row in [`ALL`].
//!
//! Invariants: a workload that returns an error, or does not end in time after the heal, fails the run. Workloads share
//! keyspaces, so each has keys of its own.
//!
//! Not here: workloads that need the internals of simulated nodes (kv-sim).

mod consumers;
pub mod counters;
mod deletes;
pub mod etcd;
pub mod lease_reads;
pub mod leases;
mod ledger;
pub mod locks;
pub mod ranges;
mod reads;

use std::time::Duration;

use anyhow::Result;
use futures::future::BoxFuture;

use crate::context::{Context, Judgement};

/// The share of the simulation's full seeds that run each workload.
pub const SHARE: f64 = 0.3;

/// A node retries a call of its etcd port for less than this (`CALL_TIMEOUT` in kv-etcd's `shard`).
const ETCD_CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Runs a workload to its end.
pub type Run = fn(Context) -> BoxFuture<'static, Result<Judgement>>;

/// A row of the registry.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// Names its count in the records, its random number generators and its simulated host.
    pub name: &'static str,
    /// The share of the simulation's seeds that run it.
    pub share: f64,
    /// Whether every storm with the mixed load runs it.
    pub in_storms: bool,
    /// The longest time for which one of its writes is resent, if that exceeds the timeout of the environment's clients.
    pub timeout: Duration,
    /// Its entry point.
    pub run: Run,
}

impl Workload {
    const fn new(name: &'static str, run: Run) -> Self {
        Self { name, share: SHARE, in_storms: true, timeout: Duration::ZERO, run }
    }

    const fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    const fn not_in_storms(self) -> Self {
        Self { in_storms: false, ..self }
    }
}

/// All shared workloads.
pub const ALL: &[Workload] = &[
    Workload::new("deletes", |context| Box::pin(deletes::run(context))),
    Workload::new("counters", |context| Box::pin(counters::run(context))).with_timeout(counters::TIMEOUT),
    Workload::new("ledger", |context| Box::pin(ledger::run(context))).with_timeout(ledger::TIMEOUT),
    // The storm on data calls runs the same rounds, through the drivers of all clients.
    Workload::new("ranges", |context| Box::pin(ranges::run(context)))
        .with_timeout(ranges::DELETE_TIMEOUT)
        .not_in_storms(),
    // A shard with a pinned snapshot refuses a merge, and a storm attempts only a few merges.
    Workload::new("snapshots", |context| Box::pin(reads::snapshots(context))).not_in_storms(),
    Workload::new("stale_reads", |context| Box::pin(reads::stale(context))),
    Workload::new(lease_reads::NAME, |context| Box::pin(lease_reads::run(context))),
    // Storms run the holders of these two on their main history, where watchers and a cache also follow guarded keys.
    Workload::new(leases::NAME, |context| Box::pin(leases::run(context))).not_in_storms(),
    Workload::new("locks", |context| Box::pin(locks::run(context))).not_in_storms(),
    // The members may need a minute after the heal to catch up, which would lengthen the gate.
    Workload::new("consumers", |context| Box::pin(consumers::run(context))).not_in_storms(),
    // It has storms of its own, whose faults aim at its one shard.
    Workload::new(etcd::NAME, |context| Box::pin(etcd::run(context, etcd::SIMULATED_LOAD)))
        .with_timeout(ETCD_CALL_TIMEOUT)
        .not_in_storms(),
];
