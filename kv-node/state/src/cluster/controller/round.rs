//! One round of the placement controller: observe the nodes, plan, and start the steps.
//!
//! Invariants:
//! - a non-empty plan is executed only if it follows from a linearizable read of the catalog;
//! - a round waits for the catalog's majority, but for no step at a shard's leader. Those run as tasks.
//!
//! Not here: when rounds run (`run`); deciding on steps (`plan`); which steps may run together (`tasks`).

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::{StreamExt as _, stream};
use kv_node_base::log;
use kv_node_catalog::records::runs;
use kv_node_catalog::store::StoreError;
use kv_node_catalog::{Records, store};
use kv_node_planner::controller::observed::{Observed, SharedObservation};
use kv_node_planner::controller::plan::{awaits_nodes, plan};
use kv_node_planner::controller::step::Step;
use kv_proto::ids::SYSTEM_SHARD;
use kv_raft::blocking::spawn_blocking;
use kv_raft::failpoint;
use kv_raft::types::LogId;

use super::executor::Executor;
use super::observer::Observer;
use super::tasks::{StepScope, StepTasks};

/// Maximum number of catalog changes in flight. They share log entries, and so syncs.
const CHANGES_AT_ONCE: usize = 32;

/// The state that the rounds of one leadership share.
pub(super) struct Rounds {
    executor: Arc<Executor>,
    observation: SharedObservation,
    tasks: StepTasks,
    /// The cached catalog records, and the log entry of shard 1 at which they were read.
    read: Option<(Option<LogId>, Arc<Records>)>,
}

impl Rounds {
    pub(super) fn new(executor: Executor, observation: SharedObservation) -> Self {
        Self { executor: Arc::new(executor), observation, tasks: StepTasks::default(), read: None }
    }

    /// Returns the number of shards in the last round.
    pub(super) fn shards(&self) -> usize {
        self.read.as_ref().map_or(0, |(_, records)| records.shards.len())
    }

    /// Waits until a step has succeeded, so that the next one may follow. Cancel-safe.
    pub(super) async fn step_completed(&mut self) {
        self.tasks.success().await;
    }

    /// Abandons the steps in flight.
    pub(super) async fn stop(&mut self) {
        self.tasks.stop().await;
    }

    /// Runs one round. Returns whether work is in progress, or why the catalog could not be read or changed. Failed steps
    /// on shards show as stuck actions instead.
    pub(super) async fn run(&mut self, observer: &mut Observer) -> Result<bool, String> {
        for outcome in self.tasks.collect(observer.next_poll()) {
            observer.note(outcome);
        }
        let local = self.local_records(observer).await.map_err(|error| {
            log::warn!(error, "the catalog cannot be read");
            format!("the catalog cannot be read: {error}")
        })?;
        let mut observed = observer.observe(&local).await;
        self.tasks.release(|node, poll| observer.is_current(node, poll));
        self.tasks.abandon_superseded(&observed, observer.next_poll());
        self.tasks.annotate(&mut observed);
        let observed = Arc::new(observed);
        self.observation.store(Some(Arc::clone(&observed)));
        let mut steps = planned(&local, &observed).await?;
        if !steps.iter().any(|step| self.tasks.admits(&StepScope::of(step))) {
            let is_busy = !steps.is_empty() || !self.tasks.is_empty() || local.actions.values().any(runs);
            return Ok(is_busy || awaits_nodes(&local, &observed));
        }
        let records = store::read(&self.executor.catalog).await.map(Arc::new).map_err(|error| {
            log::info!(%error, "the catalog cannot be read now");
            format!("the catalog cannot be read: {error}")
        })?;
        failpoint!("controller.plan", await);
        if records.commits != local.commits {
            steps = planned(&records, &observed).await?;
        }
        self.execute(&records, steps).await.map(|()| true)
    }

    /// Commits the changes that need only the catalog, and then starts a task for each other step.
    async fn execute(&mut self, records: &Arc<Records>, steps: Vec<Step>) -> Result<(), String> {
        let scoped = steps.into_iter().map(|step| (StepScope::of(&step), step));
        let (changes, others): (Vec<_>, Vec<_>) =
            scoped.filter(|(scope, _)| self.tasks.admits(scope)).partition(|(scope, _)| scope.nodes.is_empty());
        let mut commits = Vec::new();
        for (scope, step) in changes {
            let executor = Arc::clone(&self.executor);
            let records = Arc::clone(records);
            if let Step::Catalog { change, why, .. } = step {
                commits.push(async move { (scope, executor.commit(&records, &change, &why).await) });
            }
        }
        let results: Vec<_> = stream::iter(commits).buffered(CHANGES_AT_ONCE).collect().await;
        // The plan for a shard is outdated if its change has failed.
        let mut outdated = BTreeSet::new();
        let mut conflict = Ok(());
        for (scope, result) in results {
            let Err(error) = result else { continue };
            conflict = Err(format!("the catalog cannot be changed: {error}"));
            if !matches!(error, StoreError::Changed | StoreError::Reference(_)) {
                return conflict;
            }
            outdated.extend(scope.shards);
        }
        for (scope, step) in others {
            if scope.shards.is_disjoint(&outdated) && self.tasks.admits(&scope) {
                let executor = Arc::clone(&self.executor);
                let records = Arc::clone(records);
                self.tasks.start(scope, async move { executor.execute(&records, step).await });
            }
        }
        conflict
    }

    /// Returns the locally applied records. They may be stale, which is harmless because changes are conditional.
    async fn local_records(&mut self, observer: &mut Observer) -> Result<Arc<Records>, String> {
        let view = self.executor.host.context().data().view(SYSTEM_SHARD).map_err(|error| error.to_string())?;
        let applied = view.applied();
        if let Some((_, records)) = self.read.as_ref().filter(|(read_at, _)| *read_at == applied) {
            return Ok(Arc::clone(records));
        }
        observer.expect_changes();
        let loaded = spawn_blocking(move || store::load(&view)).await.map_err(|error| error.to_string())?;
        let records = Arc::new(loaded.map_err(|error| error.to_string())?);
        self.read = Some((applied, Arc::clone(&records)));
        Ok(records)
    }
}

/// Plans on a blocking thread, because thousands of shards would delay the requests of a worker thread.
async fn planned(records: &Arc<Records>, observed: &Arc<Observed>) -> Result<Vec<Step>, String> {
    let records = Arc::clone(records);
    let observed = Arc::clone(observed);
    spawn_blocking(move || plan(&records, &observed)).await.map_err(|error| match error.try_into_panic() {
        // The job's supervisor then restarts the controller with a backoff.
        Ok(panic) => std::panic::resume_unwind(panic),
        Err(error) => format!("planning was interrupted: {error}"),
    })
}
