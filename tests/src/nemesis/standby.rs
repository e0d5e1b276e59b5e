//! A storm on a primary cluster and on its standby, each with its own faults, that ends in a failover.
//!
//! The standby's faults end first. It then catches up and is promoted, while the primary's load and faults continue.
//! Snapshots of the standby during the storm, and its content after the promotion, are compared with the primary's
//! history.
//!
//! Not here: the comparison (`kv_checkers::standby_cut`); the primary's load and checkers (storm).

use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::TryStreamExt as _;
use kv_checkers::standby_cut::{self, StandbyState};
use kv_client::{Client, Keyspace, Scan};
use kv_mirror::state::{Phase, State};
use kv_workloads::calls;
use kv_workloads::recorder::Recorder;
use serde_json::{Value, json};
use tokio::process::Child;
use tokio::time::sleep;

use super::faults::Faults;
use super::schedule::Schedule;
use super::storm::{self, StormRecord};
use crate::campaign::Campaign;
use crate::clients::kvctl;
use crate::cluster::Cluster;
use crate::cluster::data_files;
use crate::cluster::replicas;
use crate::load::mixed::{self, MixedLoad, ORDERED};
use crate::wait;

const STANDBY_NODES: usize = 3;
/// The share of the storm during which the standby has faults.
const FAULTY_SHARE: f64 = 0.8;
const STATE_KEY: &str = "replicate:state";
/// The keyspaces and prefixes of all keys in the primary's history.
const RECORDED: [(&str, &str); 4] = [("default", "d/"), ("default", "bank:"), (ORDERED, "a/"), (ORDERED, "z/")];
/// The parts of these that are read during the storm.
const SAMPLED: [(&str, &str); 3] = [("default", "d/0/"), ("default", "bank:"), (ORDERED, "a/0/")];
const SAMPLE_INTERVAL: Duration = Duration::from_millis(300);
const SNAPSHOT_LIFETIME: Duration = Duration::from_secs(10);
/// Covers the primary's remaining faults and a resynchronisation.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(180);

/// Starts a standby of the cluster, runs the storm, and promotes the standby.
pub(super) async fn run(
    primary: &mut Cluster,
    schedule: &Schedule,
    load: MixedLoad,
    campaign: &mut Campaign,
) -> Result<StormRecord> {
    let own_schedule = Schedule::random(!schedule.seed, STANDBY_NODES, schedule.length.mul_f64(FAULTY_SHARE));
    println!("the standby's schedule: {own_schedule}");
    let mut standby = Standby::start(primary).await?;
    let failover = async {
        let faults = standby.inject_faults(&own_schedule).await.context("the standby's faults")?;
        standby.catch_up().await?;
        standby.promote().await.context("the promotion")?;
        anyhow::Ok(faults)
    };
    let (mut after, faults) = tokio::try_join!(storm::run_prepared(primary, schedule, load), failover)?;
    let (compared, violations) = standby_cut::check(&after.history, &standby.states);
    after.storm.verdict.judged.push((standby_cut::PROPERTY, compared));
    after.storm.verdict.violations.extend(violations);
    after.storm.overlapping += faults.overlapping;
    for (kind, count) in faults.injected {
        *after.storm.injected.entry(kind).or_default() += count;
    }
    campaign.describe(json!({"promotions": 1, "standby_states": standby.states.len()}));
    // After a violation the standby's logs are kept.
    if after.storm.violations() == 0 {
        replicas::check_all(&standby.cluster, &Recorder::new(schedule.seed)).await?;
        data_files::check_referenced(&standby.cluster).await?;
        standby.cluster.finish_storm().await?;
    }
    Ok(after)
}

struct Standby {
    cluster: Cluster,
    client: Client,
    primary: Client,
    primary_endpoints: String,
    replicator: Child,
    states: Vec<StandbyState>,
}

impl Standby {
    async fn start(primary: &Cluster) -> Result<Self> {
        let cluster = Cluster::start(storm::settings(STANDBY_NODES)).await?;
        let primary_endpoints = primary.endpoints().join(",");
        let standby = Self {
            client: cluster.client().await?,
            primary: primary.client().await?,
            replicator: start_replicator(&cluster, &primary_endpoints)?,
            primary_endpoints,
            cluster,
            states: Vec::new(),
        };
        standby.reach("default", 0).await?;
        standby.reach(ORDERED, 0).await?;
        Ok(standby)
    }

    /// Injects the faults and samples the standby meanwhile. Halfway, kills the replicator so that a spare takes over.
    async fn inject_faults(&mut self, schedule: &Schedule) -> Result<Faults> {
        let spare = start_replicator(&self.cluster, &self.primary_endpoints)?;
        let mut first = std::mem::replace(&mut self.replicator, spare);
        let kill = async {
            sleep(schedule.length / 2).await;
            ensure!(first.try_wait()?.is_none(), "the first replicator ended by itself");
            Ok(first.kill().await?)
        };
        let mut faults = Faults::new(schedule.seed, Recorder::new(schedule.seed).into());
        tokio::select! {
            ended = async { tokio::try_join!(faults.run(&mut self.cluster, schedule), kill) } => ended?,
            status = self.replicator.wait() => bail!("the spare replicator ended by itself: {status:?}"),
            () = keep_sampling(&self.client, &mut self.states) => bail!("sampling ended early"),
        };
        ensure!(!self.states.is_empty(), "the standby never served a consistent snapshot");
        faults.end(&mut self.cluster).await?;
        self.cluster.ready().await?;
        Ok(faults)
    }

    /// Waits until the standby has all that the primary has committed by now.
    async fn catch_up(&self) -> Result<()> {
        for name in ["default", ORDERED] {
            let keyspace = self.primary.keyspace(name);
            let snapshot = || async { Ok(keyspace.snapshot().keep(SNAPSHOT_LIFETIME).await?) };
            let now = wait::until("a snapshot of the primary", CATCH_UP_TIMEOUT, snapshot).await?;
            self.reach(name, now.timestamp().0).await?;
        }
        Ok(())
    }

    async fn reach(&self, keyspace: &str, timestamp: u64) -> Result<()> {
        wait::until(&format!("standby keyspace {keyspace} to reach {timestamp}"), CATCH_UP_TIMEOUT, || async {
            let reached = consistent_as_of(self.client.keyspace(keyspace).get(STATE_KEY).await?)?;
            ensure!(reached >= timestamp, "it has reached {reached}");
            Ok(())
        })
        .await
    }

    /// Promotes the standby beside its running replicator, and reads all recorded keys.
    async fn promote(&mut self) -> Result<()> {
        let arguments = ["-o", "json", "--timeout=60s", "replicate", "promote", "--rollback", "--yes"];
        let output = kvctl::expect(&self.cluster.endpoints(), &arguments, 0).await?.stdout;
        let report: Value = serde_json::from_str(&output)?;
        wait::until("the new primary to take writes", CATCH_UP_TIMEOUT, || mixed::every_shard_serves(&self.client))
            .await?;
        for (name, prefix) in RECORDED {
            let timestamp =
                promoted_as_of(&report, name).with_context(|| format!("no timestamp of {name}: {report}"))?;
            let keyspace = self.client.keyspace(name);
            let scan = || read(keyspace.scan(), prefix, timestamp);
            self.states.push(wait::until("a scan of the new primary", CATCH_UP_TIMEOUT, scan).await?);
        }
        Ok(())
    }
}

/// Starts `kvctl replicate run`. Its messages go to the storm's log.
fn start_replicator(standby: &Cluster, primary_endpoints: &str) -> Result<Child> {
    let arguments = ["replicate", "run", "--from", primary_endpoints, "--interval", "300ms"];
    Ok(kvctl::command(&standby.endpoints(), &arguments)?.args(arguments).stdout(Stdio::null()).spawn()?)
}

/// Ignores failed samples: the standby may be unavailable, or may report that it is not consistent.
async fn keep_sampling(client: &Client, states: &mut Vec<StandbyState>) {
    for (keyspace, prefix) in SAMPLED.into_iter().cycle() {
        states.extend(sample(&client.keyspace(keyspace), prefix).await.ok());
        sleep(SAMPLE_INTERVAL).await;
    }
}

async fn sample(keyspace: &Keyspace, prefix: &str) -> Result<StandbyState> {
    let snapshot = keyspace.snapshot().keep(SNAPSHOT_LIFETIME).await?;
    let timestamp = consistent_as_of(snapshot.get(STATE_KEY).await?)?;
    read(snapshot.scan(), prefix, timestamp).await
}

async fn read(scan: Scan, prefix: &str, timestamp: u64) -> Result<StandbyState> {
    let entries = scan.prefix(prefix).stream().map_ok(calls::entry).map_ok(|entry| (entry.key, entry.value));
    Ok(StandbyState { timestamp, prefix: prefix.to_owned(), entries: entries.try_collect().await? })
}

/// Returns the primary's timestamp in a stored replication state. Fails unless the keyspace is consistent.
fn consistent_as_of(stored: Option<kv_client::Entry>) -> Result<u64> {
    let state = stored.and_then(|entry| State::from_bytes(&entry.value)).context("it has no replication state")?;
    ensure!(state.phase() == Phase::Following, "it is {:?}", state.phase());
    Ok(state.whole.0)
}

fn promoted_as_of(report: &Value, name: &str) -> Option<u64> {
    let keyspaces = report.get("keyspaces")?.as_array()?;
    let keyspace = keyspaces.iter().find(|keyspace| keyspace.get("name").and_then(Value::as_str) == Some(name))?;
    keyspace.get("timestamp")?.as_str()?.parse().ok()
}
