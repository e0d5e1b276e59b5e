//! An operator who backs a keyspace up and restores it under another name, with kv-backup and during the faults.
//!
//! Some attempts are interrupted. A backup is then resumed seconds later, so its snapshot must outlast the faults in
//! between, and a restore is repeated with `overwrite`. Backups of a keyspace with retention form an incremental chain.
//!
//! A refusal is retried, because a node's catalog may lag or a clock may be behind. A lasting refusal fails the seed,
//! since the workload does not end.
//!
//! Not here: judging the restored keys (`backups`, `redis`); directories, S3 and archives, which are not simulated.

use std::time::Duration;

use anyhow::{Result, ensure};
use kv_backup::error::BackupError;
use kv_backup::listing::{self, Listed};
use kv_backup::manifest::Manifest;
use kv_backup::progress::Progress;
use kv_backup::target::Target;
use kv_backup::{create, restore};
use kv_checkers::objects::Timed;
use kv_client::Client;
use kv_proto::timestamp::now_ms;
use kv_workloads::context::{Context, tolerate};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::{sleep, timeout};

use crate::environment::connect;
use crate::plan::Plan;
use crate::world::World;

const PROCESS: u64 = 2_000;
const BACKUPS_MAX: u32 = 3;
/// The longest pause before an attempt, while there are faults.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// About as long as a restore takes without faults.
const INTERRUPTION_DELAY_MAX: Duration = Duration::from_secs(1);
/// How often a backup that is to be interrupted is checked for its plan.
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// A restore waits until the clocks have passed the backup's timestamp. A run has only this much time for that.
const CLOCK_WAIT_MS_MAX: u64 = 20_000;

pub(super) struct BackupOperator {
    context: Context,
    is_simulated: bool,
    client: Client,
    keyspace: String,
    target: Target,
    rng: StdRng,
}

impl BackupOperator {
    pub(super) fn new(context: &Context, world: &World, keyspace: &str) -> Result<Self> {
        Ok(Self {
            context: context.clone(),
            is_simulated: Self::is_simulated(&world.plan),
            client: connect(world)?,
            keyspace: keyspace.to_owned(),
            target: Target::in_memory(),
            rng: context.rng(PROCESS),
        })
    }

    /// Returns whether a seed can make backups. Nodes send the key of an encrypted backup only over TLS, which is not
    /// simulated.
    pub(super) fn is_simulated(plan: &Plan) -> bool {
        !plan.encrypts()
    }

    /// Makes a few backups, restores the last, and returns its times and its timestamp. Returns `None` if wrong clocks
    /// have put that timestamp too far into the future, or if the seed has encryption at rest.
    pub(super) async fn back_up_and_restore(mut self, destination: &str) -> Result<Option<Timed<u64>>> {
        if !self.is_simulated {
            return Ok(None);
        }
        for _ in 1..self.rng.random_range(1..=BACKUPS_MAX) {
            self.back_up().await?;
        }
        let Timed { invoke, complete, observed: manifest } = self.back_up().await?;
        if manifest.timestamp().millis() > now_ms() + CLOCK_WAIT_MS_MAX {
            return Ok(None);
        }
        self.restore(&manifest, destination).await?;
        Ok(Some(Timed { invoke, complete, observed: manifest.at }))
    }

    async fn back_up(&mut self) -> Result<Timed<Manifest>> {
        let keyspaces = vec![self.keyspace.clone()];
        let mut options = create::Options { keyspaces, is_incremental: true, ..Default::default() };
        let mut is_interrupted = self.rng.random_bool(0.5);
        let mut invoke = 0;
        let progress = Progress::default();
        loop {
            self.pause().await;
            options.resume = self.unfinished().await?.is_some();
            if !options.resume {
                invoke = self.context.now();
            }
            let result = tokio::select! {
                result = create::create(&self.client, &self.target, &options, &progress) => result,
                () = self.await_plan(), if is_interrupted => {
                    is_interrupted = false;
                    continue;
                }
            };
            tracing::info!(options.resume, result = ?result.as_ref().map(|manifest| &manifest.base), "a backup ended");
            match result {
                Ok(manifest) => return Ok(Timed { invoke, complete: self.context.now(), observed: manifest }),
                Err(BackupError::Cluster { error, .. }) => tolerate(*error)?,
                Err(error) if self.needs_new_backup(&error) => {
                    if let Some(id) = self.unfinished().await? {
                        listing::delete(&self.target, &id).await?;
                    }
                }
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Returns whether the run may explain why a backup cannot be completed.
    fn needs_new_backup(&self, error: &BackupError) -> bool {
        // The cluster follows a wrong time only if several nodes have one.
        let clock_faults = self
            .context
            .main_recorder()
            .with(|history| history.faults.iter().filter(|fault| fault.what.starts_with("clock")).count());
        matches!(error, BackupError::Refused { .. }) || matches!(error, BackupError::TooSlow(_)) && clock_faults > 1
    }

    async fn unfinished(&self) -> Result<Option<String>> {
        let Some(Listed::Unfinished { id }) = listing::list(&self.target).await?.pop() else { return Ok(None) };
        Ok(Some(id))
    }

    /// Waits until a backup has pinned its snapshot and stored its plan.
    async fn await_plan(&self) {
        while matches!(self.unfinished().await, Ok(None)) {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn restore(&mut self, manifest: &Manifest, destination: &str) -> Result<()> {
        let renamed = [(self.keyspace.clone(), destination.to_owned())].into();
        let mut options = restore::Options { renamed, ..Default::default() };
        let mut interruption = self.rng.random_bool(0.5).then(|| INTERRUPTION_DELAY_MAX.mul_f64(self.rng.random()));
        let progress = Progress::default();
        loop {
            let attempt = restore::restore(&self.client, &self.target, manifest.clone(), &options, &progress);
            let result = timeout(interruption.take().unwrap_or(Duration::MAX), Box::pin(attempt)).await;
            tracing::info!(?result, "a restore ended");
            match result {
                Ok(Ok(_)) => break,
                Ok(Err(BackupError::Cluster { error, .. })) => tolerate(*error)?,
                Ok(Err(BackupError::Refused { .. })) | Err(_) => {}
                Ok(Err(error)) => return Err(error.into()),
            }
            options.overwrite = true;
            self.pause().await;
        }
        let incomplete = progress.incomplete_keys();
        ensure!(incomplete.is_empty(), "the backup lacks pages of {incomplete:?}");
        Ok(())
    }

    async fn pause(&mut self) {
        let _ = timeout(PAUSE_MAX.mul_f64(self.rng.random()), self.context.healed()).await;
        self.context.back_off().await;
        self.context.proceed().await;
    }
}
