//! Runs a list of steps on a new cluster, and measures each of them in the same way.
//!
//! Invariants: a failed request of the mixed load, or memory above the limit, fails the run but does not end it.
//!
//! Not here: the lists (`hundred_million`, large, `large_data`, `on_disk`), the work of a phase (nodes, requests).

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::time::{sleep, timeout};

use super::memory::Memory;
use super::meter::{Counters, Reading, Settling};
use super::mixed::MixedLoad;
use super::model::Model;
use super::nodes::{Backup, Build, Nodes, Sharding};
use super::requests;
use super::steps::{Background, Phase, Step};
use crate::results::{KV, Results};
use crate::statistics::most;
use crate::storage::{QUIET_INTERVAL, evict, stored_mib, uncached};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The parameters that all steps of a run share.
pub(super) struct Scenario<'a> {
    pub(super) build: &'a Build,
    pub(super) model: &'a Model,
    pub(super) sharding: Sharding,
    /// The system of the rows.
    pub(super) system: &'a str,
    /// Precedes the name of each step in the rows.
    pub(super) prefix: &'a str,
    pub(super) settling: Settling,
    /// The requests per second of [`Background::MixedLoad`], if a step has it.
    pub(super) mixed_rate: Option<u32>,
    /// Whether some puts of the mixed load have a TTL.
    pub(super) has_ttls: bool,
    /// A node that uses more fails the run.
    pub(super) memory_limit_mib: Option<f64>,
    /// A phase counts as hanging after this time.
    pub(super) phase_timeout: Duration,
}

/// The state that a step leaves to the next.
struct State {
    nodes: Nodes,
    backup: Option<Backup>,
}

/// Allows ten minutes, and a second for each MiB of data.
pub(super) fn default_timeout(model: &Model) -> Duration {
    Duration::from_secs(600) + Duration::from_secs_f64(model.mib())
}

/// Fails work that hangs.
pub(super) async fn bounded<T>(limit: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(limit, Box::pin(work)).await.with_context(|| format!("it did not finish within {limit:.0?}"))?
}

impl<'a> Scenario<'a> {
    pub(super) fn new(build: &'a Build, model: &'a Model, sharding: Sharding) -> Self {
        Self {
            build,
            model,
            sharding,
            system: KV,
            prefix: "",
            settling: Settling { flush_interval: Duration::ZERO, quiet_interval: QUIET_INTERVAL },
            mixed_rate: None,
            has_ttls: false,
            memory_limit_mib: None,
            phase_timeout: default_timeout(model),
        }
    }

    /// Runs the steps. The failure of a phase is a result, whereas a cluster that cannot start is an error.
    pub(super) async fn run(&self, steps: &[Step]) -> Result<Results> {
        let mut state = State { nodes: Nodes::start(self.build).await?, backup: None };
        state.nodes.create_keyspaces(self.model, self.sharding).await?;
        let mut mixed = self.connect_mixed_load(&state.nodes).await?;
        let mut results = Results::default();
        if self.system == KV {
            results.set_parameter("feature_level", state.nodes.feature_level().await?);
        }
        for step in steps {
            // A restore gets an empty cluster, as the load has.
            if matches!(step.phase, Phase::Restore) {
                if state.backup.is_none() {
                    break;
                }
                state.nodes.stop(!results.failures.is_empty()).await?;
                state.nodes = Nodes::start(self.build).await?;
                mixed = self.connect_mixed_load(&state.nodes).await?;
            }
            let (is_completed, measured) = self.run_step(step, &mut state, mixed.as_ref()).await;
            measured.log();
            results.merge(measured);
            if !is_completed && step.phase.changes_state() {
                break;
            }
        }
        if let Err(error) = state.nodes.stop(!results.failures.is_empty()).await {
            eprintln!("  cannot remove the cluster: {error:#}");
        }
        Ok(results)
    }

    async fn connect_mixed_load(&self, nodes: &Nodes) -> Result<Option<MixedLoad<'a>>> {
        let Some(rate) = self.mixed_rate else { return Ok(None) };
        MixedLoad::connect(nodes.endpoints(), self.model, rate, self.has_ttls).await.map(Some)
    }

    /// Runs a step under its background load. Returns whether its phase completed, and its rows and failures.
    async fn run_step(&self, step: &Step, state: &mut State, mixed: Option<&MixedLoad<'_>>) -> (bool, Results) {
        let load = format!("{}{}", self.prefix, step.name);
        let (memory, directories) = (state.nodes.memory(), state.nodes.directories());
        if !step.keeps_peak {
            memory.reset();
        }
        let mut limit = self.phase_timeout;
        if let Phase::Requests(rounds) = step.phase {
            limit += (rounds.warm_up + rounds.duration).mul_f64(rounds.count as f64 * requests::LOADS.len() as f64);
        }
        let work = async {
            tokio::select! {
                done = bounded(limit, self.measure(step, &load, state, mixed)) => done,
                exited = memory.watch() => Err(exited),
                never = print_progress(step, self.model, &memory, &directories) => match never {},
            }
        };
        let (outcome, requests) = match (step.background, mixed) {
            (Background::MixedLoad, Some(mixed)) => mixed.during(&load, work).await,
            (Background::Eviction, _) => (uncached(&directories, work).await, Results::default()),
            (Background::Idle | Background::ColdStart | Background::MixedLoad, _) => (work.await, Results::default()),
        };
        let outcome = memory.sample().and(outcome);
        let is_completed = outcome.is_ok();
        let mut results = conclude(&load, outcome, most(&memory.peaks()), self.memory_limit_mib);
        results.merge(requests);
        (is_completed, results)
    }

    /// Returns the rows of a phase. The verification is not part of its costs.
    async fn measure(
        &self,
        step: &Step,
        load: &str,
        state: &mut State,
        mixed: Option<&MixedLoad<'_>>,
    ) -> Result<Results> {
        if step.background == Background::ColdStart {
            evict(state.nodes.directories()).await?;
        }
        let mut results = Results::default();
        let before = Counters::read(state.nodes.pids())?;
        let duration = self.work(step.phase, load, state, mixed, &mut results).await?;
        let nodes = &state.nodes;
        if step.settles {
            self.settling.wait(&nodes.pids()).await?;
        }
        nodes.memory().sample()?;
        let reading = Reading {
            duration,
            handled_mib: self.model.mib() * if matches!(step.phase, Phase::Overwrite) { 0.5 } else { 1.0 },
            keys: self.model.total_keys(),
            used: Counters::read(nodes.pids())?.since(&before),
            peak_mib: most(&nodes.memory().peaks()),
            stored: Some(nodes.stored(self.model).await?),
        };
        reading.record(step.measures, results.of(load, self.system))?;
        if step.verifies && matches!(step.phase, Phase::Replace) {
            nodes.verify_new_node(self.model).await?;
        } else if step.verifies {
            nodes.verify_samples(self.model).await?;
        }
        Ok(results)
    }

    /// Does the work of a phase, and returns its duration. Adds the rows that only this phase has.
    async fn work(
        &self,
        phase: Phase,
        load: &str,
        state: &mut State,
        mixed: Option<&MixedLoad<'_>>,
        results: &mut Results,
    ) -> Result<Duration> {
        let State { nodes, backup } = state;
        let Self { model, system, .. } = *self;
        let began = Instant::now();
        match phase {
            Phase::Load => nodes.write(model).await?,
            Phase::Settle => nodes.settle(model).await?,
            Phase::Pause(duration) => sleep(duration).await,
            Phase::Get(duration) => requests::get_costs(nodes, model, duration, results.of(load, system)).await?,
            Phase::Requests(rounds) => results.merge(requests::throughput(nodes, model, rounds, system).await?),
            Phase::Saturate(duration) => {
                let mixed = mixed.context("the scenario has no mixed load")?;
                results.merge(mixed.saturate(load, duration).await);
                nodes.expired(mixed.brief_keys()).await?;
            }
            Phase::Overwrite => {
                model.overwrite_half();
                nodes.write(model).await?;
            }
            Phase::Backup => *backup = Some(nodes.back_up(model).await?),
            Phase::VerifyBackup => nodes.verify_backup(model, backup.take().context("there is no backup")?).await?,
            Phase::Restore => nodes.restore(model, backup.as_ref().context("there is no backup")?).await?,
            Phase::Replace => return nodes.replace().await,
            Phase::Restart => nodes.restart_all(results.of(load, system)).await?,
            Phase::Crash(downtime) => return nodes.crash(downtime).await,
            Phase::Delete => nodes.delete(model).await?,
            Phase::FirstKey => nodes.first_key(model).await?,
            Phase::VerifyKeys => nodes.verify_keys(model).await?,
            Phase::CompareReplicas => nodes.compare_replicas().await?,
        }
        Ok(began.elapsed())
    }
}

/// Turns the error of a phase, and memory above the limit, into failures of the run.
fn conclude(load: &str, outcome: Result<Results>, peak_mib: f64, limit_mib: Option<f64>) -> Results {
    let mut results = Results::default();
    match outcome {
        Ok(measured) => results = measured,
        Err(error) => {
            results.failures.push(format!("{load}: {error:#}"));
            // The goal for memory covers failed phases too.
            results.of(load, KV).add_all("peak memory", "MiB", limit_mib.map(|_| peak_mib));
        }
    }
    if let Some(limit_mib) = limit_mib
        && peak_mib > limit_mib
    {
        let reason = format!("{load}: a node used {peak_mib:.1} MiB, which exceeds its budget of {limit_mib:.0} MiB");
        results.failures.push(reason);
    }
    results
}

async fn print_progress(step: &Step, model: &Model, memory: &Memory, directories: &[PathBuf]) -> Infallible {
    let began = Instant::now();
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let written = matches!(step.phase, Phase::Load | Phase::Overwrite).then(|| model.loaded_keys());
        let keys = written.or_else(|| matches!(step.phase, Phase::VerifyKeys).then(|| model.verified_keys()));
        let done = keys.map(|keys| format!(" {} % of the keys,", 100 * keys / model.total_keys())).unwrap_or_default();
        let stored: Vec<f64> = directories.chunks(1).map(stored_mib).collect();
        let (name, seconds, peaks) = (step.name, began.elapsed().as_secs(), memory.peaks());
        eprintln!("    {name}, {seconds} s:{done} stored {stored:.0?} MiB, peak memory {peaks:.0?} MiB");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_or_excess_memory_fails_the_run() {
        let completed = |peak_mib, limit_mib| conclude("backup", Ok(Results::default()), peak_mib, limit_mib).failures;
        assert!(completed(512.0, Some(512.0)).is_empty() && completed(900.0, None).is_empty());
        assert!(completed(512.5, Some(512.0))[0].starts_with("backup: a node used 512.5 MiB"));
        let failed = conclude("backup", Err(anyhow::anyhow!("no space")), 400.0, Some(512.0));
        assert_eq!(failed.failures, ["backup: no space"]);
        assert_eq!(failed.rounds("backup", "peak memory", KV), [400.0]);
    }
}
