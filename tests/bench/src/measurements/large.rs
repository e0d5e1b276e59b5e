//! Operates one cluster with data much larger than its memory: a load with splits, a backup, a node replacement and a
//! rolling restart, all under a mixed load. Then verifies every key and compares the replicas.
//!
//! Invariants:
//! - a failed request, a wrong value or memory above the budget fails the run, but does not end it;
//! - the figures of a phase are printed as soon as it ends, so an interrupted run leaves them behind.
//!
//! Not here: the tables (`large_report`), the cost of each bulk operation on an otherwise idle cluster (`large_data`).

mod nodes;
mod mixed;
mod model;
mod memory;

use std::convert::Infallible;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kv_tests::cluster::settings::Settings;
use tokio::time::{sleep, timeout};

use self::memory::Memory;
use self::mixed::MixedLoad;
use self::model::Model;
use self::nodes::Nodes;
use crate::measurements::large_report;
use crate::record::large::{Large, Phase, PhaseResults};
use crate::record::rounded;
use crate::storage::{MEBIBYTE, check_disk_space, stored_mib};

pub(crate) const NAME: &str = "large";
/// From this size on, both keyspaces outgrow the default split size.
pub(crate) const DEFAULT_GIB: f64 = 10.0;
/// A smaller run is a trial, which shows that the phases work.
pub(crate) const MEASURED_GIB_MIN: f64 = 1.0;
pub(crate) const GIB_MIN: f64 = 0.01;

const BUDGET_MIB: f64 = 512.0;
/// Disk space as a multiple of the data: three replicas, and either the backup or the room that a new replica needs.
const DISK_FACTOR: u64 = 4;
/// Below the default size, shards split at the data's size divided by this, as they do at the default size.
const SPLIT_DIVISOR: u64 = 5;
/// The request rate of the mixed load.
const REQUESTS_PER_SECOND: u32 = 200;
const TRIAL_REQUESTS_PER_SECOND: u32 = 40;
/// A phase counts as hanging after this time, plus that of its data at [`MIB_PER_SECOND_MIN`].
const PHASE_TIMEOUT: Duration = Duration::from_secs(180);
const MIB_PER_SECOND_MIN: f64 = 4.0;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Runs the benchmark. The failure of a phase is a result, whereas a cluster that cannot start is an error.
pub(crate) async fn measure(lines: &[String], gib: f64) -> Result<Large> {
    let data_bytes = (gib * 1024.0 * MEBIBYTE) as u64;
    check_disk_space(DISK_FACTOR * data_bytes)?;
    let is_trial = gib < MEASURED_GIB_MIN;
    let model = Model::new(data_bytes);
    let split_bytes = (gib < DEFAULT_GIB).then_some(data_bytes / SPLIT_DIVISOR);
    let mut nodes = Nodes::start(settings(lines, is_trial)?, split_bytes).await?;
    let rate = if is_trial { TRIAL_REQUESTS_PER_SECOND } else { REQUESTS_PER_SECOND };
    let mixed = MixedLoad::connect(nodes.endpoints(), &model, rate).await?;
    let mut results = Large {
        data_mib: rounded(model.mib()),
        keys: model.total_keys(),
        budget_mib: BUDGET_MIB,
        feature_level: nodes.feature_level().await?,
        ..Large::default()
    };
    eprintln!("  {} keys, {:.0} MiB, feature level {}", results.keys, results.data_mib, results.feature_level);
    for phase in Phase::ALL {
        let measured = measure_phase(phase, &mut nodes, &model, &mixed).await;
        eprintln!("  {}", large_report::summary(&measured, results.data_mib));
        measured.failures(BUDGET_MIB).iter().for_each(|reason| eprintln!("  FAILED, {reason}"));
        // After these, the data or the cluster is in an unknown state.
        let is_fatal = measured.error.is_some() && matches!(phase, Phase::Load | Phase::Replace | Phase::Restart);
        results.phases.push(measured);
        if is_fatal {
            break;
        }
    }
    results.restarts = nodes.restarts().to_vec();
    if let Err(error) = nodes.stop(!results.failures().is_empty()).await {
        eprintln!("  cannot remove the cluster: {error:#}");
    }
    Ok(results)
}

fn settings(lines: &[String], is_trial: bool) -> Result<Settings> {
    let mut own = vec![
        ("memory_budget", format!("\"{BUDGET_MIB:.0}MiB\"")),
        // The last phase orders the only consistency checks, and runs them at full speed.
        ("check_interval", "\"0s\"".to_owned()),
        ("check_bytes_per_second", "0".to_owned()),
    ];
    // Splits follow the size of the files, and a trial writes too little to cause a flush.
    own.extend(is_trial.then(|| ("flush_interval", "\"500ms\"".to_owned())));
    let mut settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(1) };
    for (name, value) in own {
        let is_set = lines.iter().any(|line| line.trim_start().starts_with(name));
        ensure!(!is_set, "large sets {name} itself: leave it out of --set");
        settings = settings.line(format!("{name} = {value}"));
    }
    Ok(settings)
}

/// Runs one phase, with the mixed load if the phase has one.
async fn measure_phase(phase: Phase, nodes: &mut Nodes, model: &Model, mixed: &MixedLoad<'_>) -> PhaseResults {
    let (memory, directories) = (nodes.memory(), nodes.directories());
    let cpu_before = nodes.cpu_seconds();
    let limit = PHASE_TIMEOUT + Duration::from_secs_f64(model.mib() / MIB_PER_SECOND_MIN);
    let work = async {
        let began = Instant::now();
        let outcome = tokio::select! {
            done = timeout(limit, Box::pin(nodes.run(phase, model))) => {
                done.with_context(|| format!("it did not finish within {limit:.0?}")).and_then(|outcome| outcome)
            }
            exited = memory.watch() => Err(exited),
            never = print_progress(phase, model, &memory, &directories) => match never {},
        };
        (outcome, began.elapsed())
    };
    let ((outcome, duration), requests) = match phase {
        Phase::Load | Phase::Baseline | Phase::Backup | Phase::Replace | Phase::Restart => mixed.during(work).await,
        Phase::Settle | Phase::VerifyBackup | Phase::VerifyKeys | Phase::CompareReplicas => (work.await, Vec::new()),
    };
    let outcome = outcome.and(memory.sample());
    let cpu_seconds = nodes.cpu_seconds().zip(cpu_before).map(|(after, before)| rounded(after - before));
    PhaseResults {
        phase,
        seconds: rounded(duration.as_secs_f64()),
        cpu_seconds: cpu_seconds.filter(|_| !matches!(phase, Phase::Replace | Phase::Restart)),
        peak_mib: memory.take_peaks(),
        stored_mib: rounded(stored_mib(&directories)),
        shards: nodes.shard_counts().await.ok().map(|counts| counts.iter().sum()),
        requests,
        error: outcome.err().map(|error| format!("{error:#}")),
    }
}

async fn print_progress(phase: Phase, model: &Model, memory: &Memory, directories: &[PathBuf]) -> Infallible {
    let began = Instant::now();
    loop {
        sleep(PROGRESS_INTERVAL).await;
        let percent = |keys: u64| format!(" {} % of the keys,", 100 * keys / model.total_keys());
        let done = match phase {
            Phase::Load => percent(model.loaded_keys()),
            Phase::VerifyKeys => percent(model.verified_keys()),
            Phase::Settle
            | Phase::Baseline
            | Phase::Backup
            | Phase::VerifyBackup
            | Phase::Replace
            | Phase::Restart
            | Phase::CompareReplicas => String::new(),
        };
        let stored: Vec<f64> = directories.chunks(1).map(stored_mib).collect();
        let (name, seconds, peaks) = (phase.name(), began.elapsed().as_secs(), memory.peaks());
        eprintln!("    {name}, {seconds} s:{done} stored {stored:.0?} MiB, peak memory {peaks:.0?} MiB");
    }
}
