//! One storm: load, faults by the schedule, heal, serve, judge.
//!
//! Invariants: after the heal every shard takes a write (in the long tier, within [`SERVES_WITHIN`]); a node that ends by
//! itself fails the storm.
//!
//! Not here: injecting the faults (faults).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_checkers::history::{History, Watched};
use kv_checkers::verdict::{self, Verdict};
use serde_json::json;

use super::expiry::ExpiryCheck;
use super::faults::Faults;
use super::large::Reader;
use super::recovery::{self, Recovery};
use super::schedule::{Kind, Schedule};
use crate::campaign::Campaign;
use crate::clients::language::Language;
use crate::clients::secured;
use crate::cluster::Cluster;
use crate::cluster::replicas;
use crate::cluster::settings::Settings;
use crate::load::cache_reader::Cacher;
use crate::load::lease_holders::Leaseholders;
use crate::load::lock_holders::{self, Holders};
use crate::load::mixed::{self, ORDERED, Workload};
use crate::load::watchers::{Habit, Post, Watchers};
use crate::recorder::Recorder;

/// From the end of all faults, with all processes running, until every shard takes a write.
pub const SERVES_WITHIN: Duration = Duration::from_secs(10);

/// The timeout of the load's requests in the long tier.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Leaders killed one after the other when the storm is over.
const LEADER_KILLS: usize = 2;

/// What a storm showed.
#[derive(Clone, Debug)]
pub struct Storm {
    /// The schedule's.
    pub seed: u64,
    /// How many nodes there were.
    pub nodes: usize,
    /// How long load and faults ran.
    pub length: Duration,
    /// Operations that ended while faults did.
    pub under_faults: usize,
    /// How often each kind of fault was injected.
    pub injected: BTreeMap<Kind, usize>,
    /// Faults that were not possible when their time came.
    pub skipped: usize,
    /// Faults that began while another one lasted.
    pub overlapping: usize,
    /// From the end of all faults until every shard took a write.
    pub served_after: Duration,
    /// From the death of a leader, afterwards and alone, until every shard it led took a write.
    leader_kills: Vec<Recovery>,
    /// What the checkers say.
    pub verdict: Verdict,
}

/// Everything a storm left behind.
#[derive(Debug)]
pub struct Aftermath {
    /// Its figures.
    pub storm: Storm,
    /// What the clients saw.
    pub history: History,
}

/// A cluster that storms can be let loose on: small limits, so that logs are purged and snapshots sent within seconds.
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

/// Who watches: keys of some crews of the load, the accounts of its bank, and what locks guard.
fn posts(languages: &[Arc<Language>]) -> Vec<Post> {
    let prefix = |keyspace, prefix: &str, habit| Post { keyspace, of: Watched::Prefix(prefix.to_owned()), habit };
    let moves = |seconds| Habit::Moves(Duration::from_secs(seconds));
    let one = Watched::Key(format!("{}0", lock_holders::guarded(0)));
    let mut posts = vec![
        prefix("default", "d/0/", Habit::Stays),
        prefix("default", "d/", Habit::Sleeps),
        prefix("default", "d/2/", moves(5)),
        prefix("default", "bank:", moves(3)),
        prefix("default", &lock_holders::guarded(0), Habit::Stays),
        prefix("default", &lock_holders::guarded(1), moves(2)),
        Post { keyspace: "default", of: one, habit: moves(4) },
        prefix(ORDERED, "a/0/", Habit::Stays),
        prefix(ORDERED, "z/1/", moves(7)),
    ];
    for habit in languages.iter().cloned().map(Habit::In) {
        posts.extend([prefix("default", "d/1/", habit.clone()), prefix(ORDERED, "z/0/", habit)]);
    }
    posts
}

/// Prints the schedule, and begins the record of its storm as a run of this kind.
#[must_use]
pub fn campaign(kind: &'static str, schedule: &Schedule) -> Campaign {
    println!("{schedule}");
    let mut campaign = Campaign::new(kind);
    campaign.describe(json!({"seed": schedule.seed, "nodes": schedule.nodes, "seconds": schedule.length.as_secs()}));
    campaign
}

/// Lets the schedule loose on the cluster under this load.
pub async fn run(cluster: &mut Cluster, schedule: &Schedule, load: Workload) -> Result<Aftermath> {
    mixed::prepare(cluster.admin().await?).await?;
    run_prepared(cluster, schedule, load).await
}

/// Like [`run`], on a cluster that already has the load's keyspaces.
pub(super) async fn run_prepared(cluster: &mut Cluster, schedule: &Schedule, load: Workload) -> Result<Aftermath> {
    let recorder = Arc::new(Recorder::new(schedule.seed));
    let client = secured::load_client(&cluster.endpoints()).timeout(kv_tier::limit(REQUEST_TIMEOUT)).connect().await?;
    let languages = load.languages.clone();
    let watchers = Watchers::start(posts(&languages), &cluster.endpoints(), &recorder);
    let load = load.start(&client, cluster.endpoints(), recorder.clone()).await?;
    let cacher = Cacher::start(&client, lock_holders::GUARDED, &recorder);
    let mut holders = Holders::start(&client, &cluster.endpoints(), &recorder);
    languages.iter().for_each(|language| holders.add(language, &recorder));
    let leaseholders = Leaseholders::start(&client, &recorder);
    let large = Reader::start(&client, cluster.endpoints()).await?;
    let expiry = ExpiryCheck::start(&client).await?;
    let mut faults = Faults::new(schedule.seed, recorder.clone());
    faults.run(cluster, schedule).await?;
    let under_faults = recorder.with(|history| history.operations.len());
    let served_after = faults.heal(cluster).await?;
    let mut leader_kills = vec![];
    for _ in 0..LEADER_KILLS {
        leader_kills.push(recovery::of_a_killed_leader(cluster, &client, &recorder).await?);
    }
    large.finish().await?;
    expiry.finish().await?;
    replicas::record_all(cluster, &recorder).await?;
    holders.stop().await?;
    leaseholders.stop().await?;
    let mut history = load.stop(&client).await?;
    watchers.finish(&mut history).await?;
    history.caches.push(cacher.finish().await?);
    let Faults { injected, skipped, overlapping, .. } = faults;
    let storm = Storm {
        seed: schedule.seed,
        nodes: schedule.nodes,
        length: schedule.length,
        under_faults,
        injected,
        skipped,
        overlapping,
        served_after,
        leader_kills,
        verdict: verdict::judge(&history),
    };
    Ok(Aftermath { storm, history })
}

/// Lets the schedule loose on a cluster that somebody else loads, until it serves again; how many faults there were.
pub async fn weather(cluster: &mut Cluster, schedule: &Schedule, campaign: &mut Campaign) -> Result<usize> {
    mixed::prepare(cluster.admin().await?).await?;
    let mut faults = Faults::new(schedule.seed, Arc::new(Recorder::new(schedule.seed)));
    faults.run(cluster, schedule).await?;
    campaign.describe(json!({"faults": by_name(&faults.injected), "overlapping": faults.overlapping}));
    faults.heal(cluster).await?;
    Ok(faults.injected.values().sum())
}

fn by_name(injected: &BTreeMap<Kind, usize>) -> BTreeMap<&'static str, usize> {
    injected.iter().map(|(kind, times)| (kind.name(), *times)).collect()
}

impl Storm {
    /// Faults of all kinds.
    #[must_use]
    pub fn faults(&self) -> usize {
        self.injected.values().sum()
    }

    /// Prints and records the figures. Fails unless the promise was kept, the cluster served in time and the checkers had
    /// something to judge.
    pub fn conclude(&self, campaign: &mut Campaign) -> Result<()> {
        println!("{self}");
        campaign.describe(self.summary());
        ensure!(self.verdict.violations.is_empty(), "the promise is broken:\n{self}");
        ensure!(
            self.served_after <= kv_tier::limit(SERVES_WITHIN),
            "it served only after {:?}\n{self}",
            self.served_after
        );
        ensure!(self.faults() > 0, "no fault was possible");
        for (property, judged) in &self.verdict.judged {
            ensure!(*judged > 0, "{property} judged nothing\n{self}");
        }
        Ok(())
    }

    /// Operations that ended in a second of the storm.
    fn rate(&self) -> u64 {
        (self.under_faults as f64 / self.length.as_secs_f64().max(1.0)) as u64
    }

    /// Its figures for the page of a campaign.
    fn summary(&self) -> serde_json::Value {
        let judged: BTreeMap<&str, usize> = self.verdict.judged.iter().copied().collect();
        let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let undecided = self.verdict.violations.iter().filter(|violation| violation.is_undecided()).count();
        let worst =
            |of: fn(&Recovery) -> Duration| milliseconds(self.leader_kills.iter().map(of).max().unwrap_or_default());
        json!({
            "under_faults": self.under_faults,
            "per_second": self.rate(),
            "operations": self.verdict.figures.checked,
            "acknowledged": self.verdict.figures.acknowledged,
            "unknown": self.verdict.figures.unknown,
            "faults": by_name(&self.injected),
            "skipped": self.skipped,
            "overlapping": self.overlapping,
            "judged": judged,
            "violations": self.verdict.violations.len(),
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
            "storm of seed {}, {} nodes, {:?}: {} faults ({}), {} skipped, {} overlapping; {} operations/s; every shard \
             served {:?} after the heal and {:?} after a leader's death",
            self.seed,
            self.nodes,
            self.length,
            self.faults(),
            faults.join(", "),
            self.skipped,
            self.overlapping,
            self.rate(),
            self.served_after,
            self.leader_kills
        )?;
        write!(f, "{}", self.verdict)
    }
}
