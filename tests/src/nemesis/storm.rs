//! One storm: starts the load, injects the schedule's faults, heals the cluster, and runs the checkers.
//!
//! Invariants: after the heal every shard accepts a write, in the long tier within [`RECOVERY_TIME_MAX`]; a node that
//! exits by itself fails the storm.
//!
//! Not here: injecting the faults (faults).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_checkers::history::{History, WatchTarget};
use kv_checkers::verdict::{self, Verdict};
use kv_workloads::context::Judgement;
use kv_workloads::recorder::Recorder;
use serde_json::json;

use super::action;
use super::expiry::ExpiryCheck;
use super::faults::Faults;
use super::large::LargeEntryReader;
use super::progress::{Progress, ProgressCheck};
use super::recovery::{self, Recovery};
use super::schedule::{Kind, PROGRESS_TIMEOUT, Schedule};
use crate::campaign::Campaign;
use crate::clients::language::Language;
use crate::cluster::Cluster;
use crate::cluster::logs;
use crate::cluster::replicas;
use crate::cluster::settings::Settings;
use crate::load::cache_reader::CacheReader;
use crate::load::lock_holders;
use crate::load::mixed::{self, MixedLoad, ORDERED};
use crate::load::watchers::{WatcherMode, WatcherSpec, Watchers};
use crate::load::workloads::Workloads;

/// The longest time from the end of all faults, with all nodes running, until every shard accepts a write.
pub const RECOVERY_TIME_MAX: Duration = Duration::from_secs(10);

/// The longest time from the kill of a leader until every shard accepts a write of the load's client.
const FAILOVER_TIME_MAX: Duration = Duration::from_secs(3);

/// The number of leaders that are killed, one at a time, after the schedule.
const LEADER_KILLS: usize = 2;

/// The results of a storm.
#[derive(Clone, Debug)]
pub struct Storm {
    /// The seed of the schedule.
    pub seed: u64,
    /// The number of nodes.
    pub nodes: usize,
    /// The length of the schedule.
    pub length: Duration,
    /// The operations of the main history that ended during the schedule.
    pub under_faults: usize,
    /// How often each kind of fault was injected.
    pub injected: BTreeMap<Kind, usize>,
    /// The faults that were impossible when they were due.
    pub skipped: usize,
    /// The faults that began while another was active.
    pub overlapping: usize,
    /// The elections during the schedule that followed a closed connection instead of a timeout.
    pub early_elections: usize,
    /// The time from the end of all faults until every shard accepted a write.
    pub served_after: Duration,
    /// The progress during the faults, if the schedule checks it.
    progress: Option<Progress>,
    /// The recovery times of the leaders that were killed after the schedule.
    leader_kills: Vec<Recovery>,
    /// The verdict on the main history.
    pub verdict: Verdict,
    /// The judgement of each workload of the registry.
    pub(super) workloads: BTreeMap<&'static str, Judgement>,
}

/// The results of a storm, with its main history.
#[derive(Debug)]
pub struct StormRecord {
    /// The results.
    pub storm: Storm,
    /// The requests and outcomes of the mixed load, the watchers and the holders.
    pub history: History,
}

/// The settings of a storm's cluster. Its limits are small, so that logs are purged and snapshots sent within seconds.
#[must_use]
pub fn settings(nodes: usize) -> Settings {
    let lines = [
        "flush_interval = \"500ms\"",
        "log_entries_kept = 500",
        "disk_free_min = \"100MiB\"",
        "disk_check_interval = \"100ms\"",
    ];
    lines.into_iter().fold(Settings::default().nodes(nodes).breakable().production_timeouts(), Settings::line)
}

/// The watchers follow some client groups of the load, the bank's accounts, and the keys that locks guard.
fn watcher_specs(languages: &[Arc<Language>]) -> Vec<WatcherSpec> {
    let prefix =
        |keyspace, prefix: &str, mode| WatcherSpec { keyspace, keys: WatchTarget::Prefix(prefix.to_owned()), mode };
    let moves = |seconds| WatcherMode::Moving(Duration::from_secs(seconds));
    let one = WatchTarget::Key(format!("{}0", lock_holders::guarded(0)));
    let mut specs = vec![
        prefix("default", "d/0/", WatcherMode::Steady),
        prefix("default", "d/", WatcherMode::Slow),
        prefix("default", "d/2/", moves(5)),
        prefix("default", "bank:", moves(3)),
        prefix("default", &lock_holders::guarded(0), WatcherMode::Steady),
        prefix("default", &lock_holders::guarded(1), moves(2)),
        WatcherSpec { keyspace: "default", keys: one, mode: moves(4) },
        prefix(ORDERED, "a/0/", WatcherMode::Steady),
        prefix(ORDERED, "z/1/", moves(7)),
    ];
    for mode in languages.iter().cloned().map(WatcherMode::Language) {
        specs.extend([prefix("default", "d/1/", mode.clone()), prefix(ORDERED, "z/0/", mode)]);
    }
    specs
}

/// Prints the schedule, and begins the record of its storm as a run of this kind.
#[must_use]
pub fn campaign(kind: &'static str, schedule: &Schedule) -> Campaign {
    println!("{schedule}");
    let mut campaign = Campaign::new(kind);
    campaign.describe(json!({"seed": schedule.seed, "nodes": schedule.nodes, "seconds": schedule.length.as_secs()}));
    campaign
}

/// Runs a storm with this load.
pub async fn run(cluster: &mut Cluster, schedule: &Schedule, load: MixedLoad) -> Result<StormRecord> {
    mixed::prepare(cluster.admin().await?).await?;
    run_prepared(cluster, schedule, load).await
}

/// Like [`run`], on a cluster that already has the load's keyspaces.
pub(super) async fn run_prepared(cluster: &mut Cluster, schedule: &Schedule, load: MixedLoad) -> Result<StormRecord> {
    let disks = action::prepare_disks(cluster, schedule).await?;
    let recorder = Arc::new(Recorder::new(schedule.seed));
    let client = mixed::client(&cluster.endpoints()).connect().await?;
    let languages = load.languages.clone();
    let watchers = Watchers::start(watcher_specs(&languages), &cluster.endpoints(), &recorder);
    let load = load.start(&client, cluster.endpoints(), recorder.clone()).await?;
    let cache_reader = CacheReader::start(&client, lock_holders::GUARDED, &recorder);
    let workloads = Workloads::start(schedule.seed, &client, cluster.endpoints(), &recorder, &languages);
    let large = LargeEntryReader::start(&client, cluster.endpoints()).await?;
    let expiry = ExpiryCheck::start(&client).await?;
    let mut faults = Faults::new(schedule.seed, recorder.clone());
    faults.disks = disks;
    let progress = if schedule.checks_progress { Some(ProgressCheck::start(cluster).await?) } else { None };
    faults.run(cluster, schedule).await?;
    let progress = match progress {
        Some(check) => Some(check.finish(cluster).await?),
        None => None,
    };
    let under_faults =
        recorder.with(|history| history.operations.iter().filter(|operation| operation.complete.is_some()).count());
    let early_elections = logs::early_elections(cluster.nodes())?;
    let served_after = faults.heal(cluster).await?;
    let mut leader_kills = vec![];
    for _ in 0..LEADER_KILLS {
        leader_kills.push(recovery::after_leader_kill(cluster, &client, &recorder).await?);
    }
    large.finish().await?;
    expiry.finish().await?;
    replicas::record_all(cluster, &recorder).await?;
    let workloads = workloads.finish().await?;
    let mut history = load.stop(&client).await?;
    watchers.finish(&mut history).await?;
    history.caches.push(cache_reader.finish().await?);
    let Faults { injected, skipped, overlapping, .. } = faults;
    let storm = Storm {
        seed: schedule.seed,
        nodes: schedule.nodes,
        length: schedule.length,
        under_faults,
        injected,
        skipped,
        overlapping,
        early_elections,
        served_after,
        progress,
        leader_kills,
        verdict: verdict::judge(&history),
        workloads,
    };
    Ok(StormRecord { storm, history })
}

/// Injects the faults into a cluster whose load the caller runs, and waits until it serves again. Returns the number of
/// faults.
pub async fn inject_faults(cluster: &mut Cluster, schedule: &Schedule, campaign: &mut Campaign) -> Result<usize> {
    mixed::prepare(cluster.admin().await?).await?;
    let mut faults = Faults::new(schedule.seed, Arc::new(Recorder::new(schedule.seed)));
    faults.run(cluster, schedule).await?;
    campaign.describe(json!({"faults": by_name(&faults.injected), "overlapping": faults.overlapping}));
    campaign.describe(json!({"early_elections": logs::early_elections(cluster.nodes())?}));
    faults.heal(cluster).await?;
    Ok(faults.injected.values().sum())
}

fn by_name(injected: &BTreeMap<Kind, usize>) -> BTreeMap<&'static str, usize> {
    injected.iter().map(|(kind, times)| (kind.name(), *times)).collect()
}

impl Storm {
    /// The number of injected faults.
    #[must_use]
    pub fn faults(&self) -> usize {
        self.injected.values().sum()
    }

    /// The number of violations in all histories.
    pub(super) fn violations(&self) -> usize {
        self.verdict.violations.len()
            + self.workloads.values().map(|judgement| judgement.violations.len()).sum::<usize>()
    }

    /// Prints and records the figures. Fails on a violation, or if a checker or a workload had nothing to judge. If the
    /// cluster recovered too slowly, [`Campaign::finish`] fails.
    pub fn conclude(&self, campaign: &mut Campaign) -> Result<()> {
        println!("{self}");
        campaign.describe(self.summary());
        campaign.count_violations(self.violations());
        ensure!(self.violations() == 0, "the checkers found violations:\n{self}");
        campaign.check_time("the recovery from a storm", self.served_after, kv_tier::limit(RECOVERY_TIME_MAX));
        for kill in &self.leader_kills {
            campaign.check_time("the recovery from a leader kill", kill.busy_client, kv_tier::limit(FAILOVER_TIME_MAX));
        }
        if let Some(progress) = self.progress {
            campaign.describe(json!({"slowest_write_ms": progress.slowest.as_millis(), "terms": progress.terms}));
            campaign.check_time("a write beside a sick node", progress.slowest, kv_tier::limit(PROGRESS_TIMEOUT));
            progress.check_elections(&self.injected)?;
        }
        ensure!(self.faults() > 0, "no fault was possible");
        for (property, judged) in &self.verdict.judged {
            ensure!(*judged > 0, "{property} judged nothing\n{self}");
        }
        for (name, judgement) in &self.workloads {
            ensure!(judgement.operations > 0, "workload {name} had nothing to judge\n{self}");
        }
        Ok(())
    }

    /// The operations per second during the schedule.
    fn rate(&self) -> u64 {
        (self.under_faults as f64 / self.length.as_secs_f64().max(1.0)) as u64
    }

    /// The figures for the run's record.
    fn summary(&self) -> serde_json::Value {
        let mut judged: BTreeMap<&str, usize> = self.verdict.judged.iter().copied().collect();
        let mut workloads = BTreeMap::new();
        for (name, judgement) in &self.workloads {
            workloads.insert(*name, judgement.operations);
            for (checker, count) in judgement.checkers.iter().filter(|(_, count)| **count > 0) {
                *judged.entry(checker).or_default() += count;
            }
        }
        let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let undecided = self.verdict.violations.iter().filter(|violation| violation.is_undecided()).count()
            + self.workloads.values().map(|judgement| judgement.undecided).sum::<usize>();
        let worst =
            |of: fn(&Recovery) -> Duration| milliseconds(self.leader_kills.iter().map(of).max().unwrap_or_default());
        json!({
            "under_faults": self.under_faults,
            "per_second": self.rate(),
            "operations": self.verdict.figures.checked + workloads.values().sum::<usize>(),
            "workloads": workloads,
            "acknowledged": self.verdict.figures.acknowledged,
            "unknown": self.verdict.figures.unknown,
            "faults": by_name(&self.injected),
            "skipped": self.skipped,
            "overlapping": self.overlapping,
            "early_elections": self.early_elections,
            "judged": judged,
            "undecided": undecided,
            "served_after_ms": milliseconds(self.served_after),
            "leader_kills": self.leader_kills.len(),
            "leader_kill_ms": worst(|kill| kill.busy_client),
            "leader_kill_idle_client_ms": worst(|kill| kill.idle_client),
            "longest_gap_ms": milliseconds(self.verdict.figures.longest_gap),
        })
    }
}

impl fmt::Display for Storm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let faults: Vec<String> =
            self.injected.iter().map(|(kind, times)| format!("{} {times}", kind.name())).collect();
        writeln!(
            f,
            "storm of seed {}, {} nodes, {:?}: {} faults ({}), {} skipped, {} overlapping; {} early elections; \
             {} operations/s; every shard served {:?} after the heal and {:?} after a leader's death",
            self.seed,
            self.nodes,
            self.length,
            self.faults(),
            faults.join(", "),
            self.skipped,
            self.overlapping,
            self.early_elections,
            self.rate(),
            self.served_after,
            self.leader_kills.iter().map(|recovery| recovery.busy_client).collect::<Vec<_>>()
        )?;
        if let Some(Progress { slowest, terms }) = self.progress {
            writeln!(
                f,
                "during the faults, the slowest write took {slowest:?}, and a shard began up to {terms} terms"
            )?;
        }
        write!(f, "{}", self.verdict)?;
        for (name, Judgement { operations, violations, .. }) in &self.workloads {
            write!(f, "\nworkload {name}: {operations} operations judged; violations: {}", violations.len())?;
            violations.iter().try_for_each(|violation| write!(f, "\n  {violation}"))?;
        }
        Ok(())
    }
}
