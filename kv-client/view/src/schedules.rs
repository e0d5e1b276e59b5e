//! The JSON documents for a backup schedule and a requested backup, and when a schedule's next backup is due.

use kv_proto::pb::admin::v1::{BackupRun, BackupRunState, BackupSchedule};

use crate::document::document;

/// An archive normally lags by seconds, and reports its progress once a minute.
const ARCHIVE_LAG_MS_MAX: u64 = 5 * 60 * 1000;

/// Whether a schedule's archive has stopped advancing.
#[must_use]
pub fn is_archive_behind(schedule: &BackupSchedule, now_ms: u64) -> bool {
    let archived_ms = schedule.state.as_ref().map_or(0, |state| state.archived_ms);
    schedule.archive && now_ms.saturating_sub(archived_ms.max(schedule.first_ms)) > ARCHIVE_LAG_MS_MAX
}

/// Returns the first scheduled time after the last successful backup began. If it is in the past, that backup is
/// running or failing.
pub fn next_backup_ms(schedule: &BackupSchedule) -> u64 {
    let done_ms = schedule.state.as_ref().map_or(0, |state| state.done_ms);
    let every_ms = schedule.every_seconds.saturating_mul(1000).max(1);
    let after = |passed: u64| (done_ms - passed % every_ms).saturating_add(every_ms);
    done_ms.checked_sub(schedule.first_ms).map_or(schedule.first_ms, after)
}

fn run_state_name(state: BackupRunState) -> &'static str {
    match state {
        BackupRunState::Unspecified => "unknown",
        BackupRunState::Waiting => "waiting",
        BackupRunState::Running => "running",
        BackupRunState::Done => "done",
        BackupRunState::Failed => "failed",
    }
}

document! {
    /// A backup schedule and its status.
    ScheduleView(schedule: &BackupSchedule) where state = schedule.state.clone().unwrap_or_default(); {
        name: String = schedule.name.clone(),
        target: String = schedule.target.clone(),
        keyspaces: Vec<String> = schedule.keyspaces.clone(),
        first_ms: u64 = schedule.first_ms,
        every_seconds: u64 = schedule.every_seconds,
        full_every_seconds: u64 = schedule.full_every_seconds,
        keep_seconds: u64 = schedule.keep_seconds,
        bytes_per_second: u64 = schedule.bytes_per_second,
        archive: bool = schedule.archive,
        users: bool = schedule.users,
        next_backup_ms: u64 = next_backup_ms(schedule),
        last_backup: String = state.done_id.clone(),
        last_backup_ms: u64 = state.done_ms,
        last_try_ms: u64 = state.tried_ms,
        node_id: u64 = state.node_id,
        failure: String = state.failure.clone(),
        archived_ms: u64 = state.archived_ms,
        archive_failure: String = state.archive_failure.clone(),
        /// Why the last backup may be incomplete; usually empty.
        warning: String = state.warning.clone(),
    }

    /// A backup that was requested outside its schedule's regular times.
    BackupRunView(run: &BackupRun) {
        run_id: u64 = run.run_id,
        schedule: String = run.schedule.clone(),
        target: String = run.target.clone(),
        node_id: u64 = run.node_id,
        /// waiting, running, done or failed.
        state: &'static str = run_state_name(run.state()),
        /// The ID of the backup, once it is done.
        backup: String = run.backup_id.clone(),
        /// The ID of the backup on which an incremental backup builds.
        base: String = run.base_backup_id.clone(),
        failure: String = run.failure.clone(),
        /// Why the backup may be incomplete; usually empty.
        warning: String = run.warning.clone(),
    }
}
