//! `kvctl backup schedule run`: has the cluster take one backup of a schedule, and waits for the result.
//!
//! Only the leader of shard 1 knows a requested backup. If that leader changes, the command requests another one.

use std::time::Duration;

use kv_client::ServiceError;
use kv_proto::pb::admin::v1::{BackupRun, BackupRunState, GetBackupRunRequest, RunBackupScheduleRequest};
use kv_view::restore_needs::RestoreNeeds;
use kv_view::schedules::{BackupRunView, unarchived, unarchived_warning};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::context::Context;
use crate::io::exit::{Explain as _, Failure, is_transient};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How long the cluster may fail to report the state of the backup, as during an election.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// A backup that waits for longer than this is held up by more than the node's polling.
const WAITING_NOTE_DELAY: Duration = Duration::from_secs(5);

/// The first request, and one after each leader change.
const REQUESTS_MAX: usize = 3;

const CONTINUES_HINT: &str = "the cluster may still take the backup: kvctl backup schedule list shows the result";

impl Context {
    /// Runs `backup schedule run`.
    pub(super) async fn run_schedule(&self, name: &str) -> Result<(), Failure> {
        for number in 0..REQUESTS_MAX {
            if number > 0 {
                self.output.note("the leader of shard 1 has changed: requesting the backup again");
            }
            let request = RunBackupScheduleRequest { name: name.to_owned() };
            let requested = self.write("run a schedule", self.admin().run_backup_schedule(request)).await?;
            self.if_stopped(Failure::interrupted("interrupted").advise(CONTINUES_HINT));
            if let Some(run) = self.await_run(requested.run.unwrap_or_default()).await? {
                return self.report_run(&run).await;
            }
        }
        let why = format!("the leader of shard 1 changed {REQUESTS_MAX} times before the backup was done");
        Err(Failure::unavailable(why).advise("kvctl doctor reports unstable nodes"))
    }

    /// Returns the run once it has ended, or `None` if the leader of shard 1 does not know it.
    async fn await_run(&self, mut run: BackupRun) -> Result<Option<BackupRun>, Failure> {
        let request = GetBackupRunRequest { name: run.schedule.clone(), run_id: run.run_id };
        let mut answered = Instant::now();
        let note_at = answered + WAITING_NOTE_DELAY;
        let mut noted = String::new();
        let mut note_wait = |cause: &str| {
            if note_at <= Instant::now() && noted != cause {
                self.output.note(&format!("waiting for {cause}"));
                cause.clone_into(&mut noted);
            }
        };
        while !matches!(run.state(), BackupRunState::Done | BackupRunState::Failed) {
            sleep(POLL_INTERVAL).await;
            match self.admin().get_backup_run(request.clone()).await {
                Ok(response) => {
                    run = response.run.unwrap_or_default();
                    answered = Instant::now();
                    if let Some(cause) = waiting_for(&run) {
                        note_wait(&cause);
                    }
                }
                Err(error) if matches!(error.service(), Some(ServiceError::NotFound { what, .. }) if what != "schedule") =>
                {
                    return Ok(None);
                }
                Err(error) if is_transient(&error) && answered.elapsed() < OUTAGE_TIMEOUT => {
                    note_wait(&format!("the leader of shard 1: {}", error.read("").message()));
                }
                Err(error) => return Err(error.read("wait for the backup")),
            }
        }
        Ok(Some(run))
    }

    async fn report_run(&self, run: &BackupRun) -> Result<(), Failure> {
        let BackupRun { schedule, target, node_id, backup_id, base_backup_id, failure, warning, .. } = run;
        if run.state() == BackupRunState::Failed {
            let why = format!("the backup of schedule {schedule} failed on node {node_id}: {failure}");
            return Err(Failure::no("BACKUP_FAILED", why));
        }
        self.output.show(json!(BackupRunView::of(run)), |_| {
            let kind = if base_backup_id.is_empty() { "full" } else { "incremental" };
            format!("node {node_id} wrote the {kind} backup {backup_id} to {target}")
        })?;
        if !warning.is_empty() {
            self.output.alert(&format!("warning: {warning}"));
        }
        let catalog = self.catalog_or_default().await;
        if let Some(own) = catalog.backup_schedules.iter().find(|own| own.name == *schedule) {
            if let Some(warning) = unarchived_warning(&unarchived(own, &catalog.keyspaces, &catalog.tenants)) {
                self.output.alert(&format!("warning: {warning}: kvctl doctor shows the repair"));
            }
            self.show_restore_needs(&RestoreNeeds::of_keyspaces(&catalog, &own.keyspaces));
        }
        Ok(())
    }
}

/// Returns what an unfinished run waits for.
fn waiting_for(run: &BackupRun) -> Option<String> {
    match run.state() {
        // Nodes of earlier releases give no cause.
        BackupRunState::Waiting if run.waiting_for.is_empty() => {
            Some("another backup, the start of the archive, or the store".to_owned())
        }
        BackupRunState::Waiting => Some(run.waiting_for.clone()),
        BackupRunState::Running => Some(format!("node {} to copy the keys to {}", run.node_id, run.target)),
        BackupRunState::Unspecified | BackupRunState::Done | BackupRunState::Failed => None,
    }
}
