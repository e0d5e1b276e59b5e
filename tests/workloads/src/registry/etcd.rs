//! etcd clients: transactions and ranges on a few contended keys, leases, compactions, and watchers that change nodes.
//!
//! A round applies the load, waits until all leases have ended and all watchers have caught up, and checks the history.
//! The first round lasts as long as the faults. If it left a rule with nothing to check, short rounds follow.
//!
//! Not here: the rules (`kv_checkers::etcd`).

pub mod paced;
mod verdict;
mod watcher;
mod caller;
mod requests;
mod run;

use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::try_join_all;
use kv_checkers::etcd::check;
use kv_proto::levels::ETCD;
use tokio::try_join;

use self::caller::{Caller, LeaseEnd};
use self::run::Run;
use self::verdict::{judgement, required_counts, watch_during};
use self::watcher::{Role, Watcher};
use crate::context::{Context, Judgement};

/// The workload's name. Nodes need an etcd port only in its runs.
pub const NAME: &str = "etcd";
/// Keeps the history small enough for the simulation's slow snapshots.
pub(super) const SIMULATED_LOAD: Load = Load { clients: 3, burst: 3 };

const EXTRA_ROUNDS_MAX: usize = 6;
const EXTRA_ROUND_LENGTH: Duration = Duration::from_secs(5);

/// The amount of transactions and ranges.
#[derive(Clone, Copy, Debug)]
pub struct Load {
    /// The number of concurrent clients.
    pub clients: usize,
    /// The requests that a client sends between two pauses.
    pub burst: usize,
}

/// Runs the workload on a new etcd keyspace. Only the responses of the first round count as judged operations.
pub async fn run(context: Context, load: Load) -> Result<Judgement> {
    context.await_level(ETCD).await;
    let run = Run::new(context);
    let mut reference = Watcher::new(&run, Role::Reference);
    let mut first_responses = None;
    let mut unchecked = Vec::new();
    for _ in 0..=EXTRA_ROUNDS_MAX {
        round(&run, &mut reference, load).await?;
        let report = check(&run.state.lock().history);
        let operations = *first_responses.get_or_insert(report.responses);
        let checkers = required_counts(&report);
        unchecked = checkers.iter().filter(|(_, count)| **count == 0).map(|(name, _)| *name).collect();
        if unchecked.is_empty() || !report.violations.is_empty() {
            return Ok(judgement(&report, operations));
        }
        run.extend(EXTRA_ROUND_LENGTH);
    }
    bail!("the workload checked too little: it had no {}", unchecked.join(", no "))
}

async fn round(run: &Run, reference: &mut Watcher<'_>, Load { clients, burst }: Load) -> Result<()> {
    let load = async {
        try_join!(
            try_join_all((0..clients).map(|_| Caller::new(run).transact(burst))),
            Caller::new(run).hold_leases(LeaseEnd::Expiry),
            Caller::new(run).hold_leases(LeaseEnd::Revocation),
            Caller::new(run).compact(),
        )?;
        Ok(())
    };
    watch_during(run, reference, &[Role::Moving, Role::Stalling, Role::Replaying], Box::pin(load)).await
}
