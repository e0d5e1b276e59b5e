//! Injects the faults of a schedule into a cluster, and ends each of them when it is due.
//!
//! Not here: the implementation of each fault (action); the load and its checkers (storm).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kv_checkers::history::Fault;
use kv_client::Client;
use kv_workloads::recorder::Recorder;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::action::{self, Disks, Undo};
use super::schedule::{Kind, Schedule};
use crate::cluster::Cluster;
use crate::load::mixed;
use crate::wait;

/// How long nodes may take to start, and then to serve, after their disks and links are repaired.
const HEAL_TIMEOUT: Duration = Duration::from_secs(60);

/// Counts the injected faults, and tracks those that are still active.
pub(super) struct Faults {
    random: StdRng,
    recorder: Arc<Recorder>,
    pub(super) disks: Disks,
    pub(super) injected: BTreeMap<Kind, usize>,
    pub(super) skipped: usize,
    pub(super) overlapping: usize,
    /// Sorted by the time at which each is due.
    undos: Vec<(Instant, Undo)>,
}

impl Faults {
    pub(super) fn new(seed: u64, recorder: Arc<Recorder>) -> Self {
        let random = StdRng::seed_from_u64(seed);
        Self {
            random,
            recorder,
            disks: Disks::new(),
            injected: BTreeMap::new(),
            skipped: 0,
            overlapping: 0,
            undos: vec![],
        }
    }

    pub(super) async fn run(&mut self, cluster: &mut Cluster, schedule: &Schedule) -> Result<()> {
        let began = Instant::now();
        for step in &schedule.steps {
            self.undo_until(cluster, began + step.at).await?;
            sleep_until(began + step.at).await;
            let at = self.recorder.now();
            let done =
                action::begin(cluster, &self.disks, step, &schedule.keyspace, &self.recorder, &mut self.random).await;
            match done.with_context(|| format!("{step} at {:?}", step.at))? {
                None => self.skipped += 1,
                Some(undo) => {
                    let fault = Fault { at, what: step.to_string() };
                    self.recorder.with(|history| history.faults.push(fault));
                    *self.injected.entry(step.kind).or_default() += 1;
                    self.overlapping += usize::from(!self.undos.is_empty());
                    self.undos.extend(undo.map(|undo| (Instant::now() + step.lasts, undo)));
                    self.undos.sort_by_key(|(due, _)| *due);
                }
            }
        }
        self.undo_until(cluster, began + schedule.length).await?;
        sleep_until(began + schedule.length).await;
        Ok(())
    }

    async fn undo_until(&mut self, cluster: &mut Cluster, time: Instant) -> Result<()> {
        while let Some((due, _)) = self.undos.first().filter(|(due, _)| *due <= time) {
            sleep_until(*due).await;
            let (_, undo) = self.undos.remove(0);
            self.recorder.fault(format!("undo {undo:?}"));
            action::undo(cluster, undo).await?;
        }
        Ok(())
    }

    /// Ends all faults, and starts the nodes that are down.
    pub(super) async fn end(&mut self, cluster: &mut Cluster) -> Result<()> {
        self.recorder.fault("heal");
        cluster.network().context("a storm needs a network")?.rules().heal();
        for (_, undo) in std::mem::take(&mut self.undos) {
            action::undo(cluster, undo).await?;
        }
        let started = cluster.start_missing();
        timeout_at(Instant::now() + HEAL_TIMEOUT, started).await.context("nodes do not start after the storm")?
    }

    /// Ends all faults, and measures how long it then takes until every shard takes a write.
    pub(super) async fn heal(&mut self, cluster: &mut Cluster) -> Result<Duration> {
        self.end(cluster).await?;
        let healed = Instant::now();
        let cluster = &*cluster;
        wait::until("every shard to take a write after the storm", HEAL_TIMEOUT, || async {
            // A new client has no outdated routes and no stalled connections.
            let client: Client = cluster.client().await?;
            mixed::every_shard_serves(&client).await
        })
        .await?;
        Ok(healed.elapsed())
    }
}
