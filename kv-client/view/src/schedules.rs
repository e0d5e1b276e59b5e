//! The JSON documents for a backup schedule and a requested backup, what a schedule covers, and when it is due.

use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::admin::v1::{BackupRun, BackupRunState, BackupSchedule, Keyspace, RestorableRange};
use kv_proto::schedules::ARCHIVE_RETENTION_SECONDS;
use kv_proto::words::short_list;

use crate::document::document;

/// An archive normally lags by seconds, and reports its progress once a minute.
const ARCHIVE_LAG_MS_MAX: u64 = 5 * 60 * 1000;

/// The most keyspaces that a sentence names.
pub(crate) const KEYSPACES_NAMED_MAX: usize = 10;

/// Whether a schedule's archive has stopped advancing. Before the first backup, nothing can be restored from it.
#[must_use]
pub fn is_archive_behind(schedule: &BackupSchedule, now_ms: u64) -> bool {
    let state = schedule.state.as_ref().filter(|state| schedule.archive && state.done_ms > 0);
    state.is_some_and(|state| now_ms.saturating_sub(state.archived_ms.max(schedule.first_ms)) > ARCHIVE_LAG_MS_MAX)
}

/// Whether a schedule has missed a backup.
#[must_use]
pub fn is_overdue(schedule: &BackupSchedule, now_ms: u64) -> bool {
    let done_ms = schedule.state.as_ref().map_or(0, |state| state.done_ms);
    now_ms.saturating_sub(done_ms.max(schedule.first_ms)) > schedule.every_seconds.saturating_mul(2 * 1000)
}

/// Returns the names of the keyspaces that a schedule's archive leaves out.
#[must_use]
pub fn unarchived(schedule: &BackupSchedule, keyspaces: &[Keyspace], tenants: &[Tenant]) -> Vec<String> {
    let left_out = keyspaces.iter().filter(|keyspace| schedule.leaves_out(keyspace, tenants));
    left_out.map(|keyspace| keyspace.name.clone()).collect()
}

/// Says that an archive leaves out these keyspaces; `None` if there are none.
#[must_use]
pub fn unarchived_warning(names: &[String]) -> Option<String> {
    let verb = if names.len() == 1 { "has" } else { "have" };
    let shown = short_list(names, KEYSPACES_NAMED_MAX);
    (!names.is_empty()).then(|| format!("the archive leaves out {shown}, which {verb} no retention"))
}

/// Returns the command after which a keyspace is archived.
#[must_use]
pub fn retention_command(keyspace: &str) -> String {
    format!("kvctl keyspace update {keyspace} --retention {}m", ARCHIVE_RETENTION_SECONDS / 60)
}

/// Quotes a word for a shell, if it needs that.
#[must_use]
pub fn quoted(word: &str) -> String {
    let is_plain = word.chars().all(|letter| letter.is_ascii_alphanumeric() || "/:._-+".contains(letter));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// Returns the command that restores the latest state in a target, with its archive and its users if it has them.
#[must_use]
pub fn restore_command(target: &str, has_archive: bool, has_users: bool) -> String {
    let at = if has_archive { " --at latest" } else { "" };
    let users = if has_users { " --users" } else { "" };
    format!("kvctl backup restore {}{at}{users}", quoted(target))
}

fn ranges(stored: &[RestorableRange], keyspaces: &[Keyspace]) -> Vec<RestorableRangeView> {
    let named = |range: &RestorableRange| {
        let keyspace = keyspaces.iter().find(|keyspace| keyspace.keyspace_id == range.keyspace_id)?;
        Some(RestorableRangeView::of(&keyspace.name, range))
    };
    stored.iter().filter_map(named).collect()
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
    ScheduleView(schedule: &BackupSchedule, keyspaces: &[Keyspace], tenants: &[Tenant])
    where state = schedule.state.clone().unwrap_or_default(), left_out = unarchived(schedule, keyspaces, tenants); {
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
        /// All commits of the selected keyspaces up to this time can be restored.
        // A node of an earlier release reports no ranges, and ignores the keyspaces that it leaves out.
        archived_ms: u64 = if left_out.is_empty() || !state.restorable.is_empty() {
            state.archived_ms
        } else {
            state.archived_ms.min(state.done_ms)
        },
        archive_failure: String = state.archive_failure.clone(),
        /// Why the last backup may be incomplete; usually empty.
        warning: String = state.warning.clone(),
        /// The selected keyspaces that the archive leaves out, because they have no retention.
        unarchived: Vec<String> = left_out,
        restorable: Vec<RestorableRangeView> = ranges(&state.restorable, keyspaces),
        /// The command that restores everything that the schedule has saved.
        restore_command: String = restore_command(&schedule.target, schedule.archive, schedule.users),
    }

    /// The latest period in which a keyspace can be restored to any time.
    RestorableRangeView(name: &str, range: &RestorableRange) {
        keyspace: String = name.to_owned(),
        from_ms: u64 = range.from_ms,
        until_ms: u64 = range.until_ms,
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
        /// Why a waiting backup has not started, if that is known.
        waiting_for: String = run.waiting_for.clone(),
    }
}
