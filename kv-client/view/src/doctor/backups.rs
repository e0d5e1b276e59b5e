//! Doctor rules for backup schedules that fail, are overdue, leave a keyspace out, name a deleted one or
//! copied an unfinished restore or an inconsistent standby.

use std::time::Duration;

use kv_proto::pb::admin::v1::{BackupSchedule, Keyspace};

use super::{ClusterState, Finding, Severity, finding};
use crate::human;
use crate::schedules::{
    KEYSPACES_NAMED_MAX, is_archive_behind, is_overdue, retention_command, unarchived, unarchived_warning,
};

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let facts = cluster.facts;
    let found = facts.schedules.iter().filter_map(|schedule| {
        let what = wrong(schedule, facts.now_ms).or_else(|| names_deleted(schedule, &facts.keyspaces))?;
        let subject = format!("schedule {}", schedule.name);
        let found = finding(Severity::Warning, "backups-late", subject, what);
        Some(found.help("see the status of all schedules", "kvctl backup schedule list"))
    });
    let partial = facts
        .schedules
        .iter()
        .filter_map(|schedule| leaves_out(schedule, &unarchived(schedule, &facts.keyspaces, &facts.tenants)));
    partial.chain(found).chain(facts.schedules.iter().filter_map(incomplete)).collect()
}

/// Reports the keyspaces that a schedule's archive leaves out.
fn leaves_out(schedule: &BackupSchedule, names: &[String]) -> Option<Finding> {
    let subject = format!("schedule {}", schedule.name);
    let warning = unarchived_warning(names)?;
    let what = format!("in {subject}, {warning}: a restore would lack the writes since the last backup");
    let found = finding(Severity::Warning, "archive-incomplete", subject, what);
    let named = names.iter().take(KEYSPACES_NAMED_MAX);
    Some(named.fold(found, |found, name| found.help(format!("archive keyspace {name}"), retention_command(name))))
}

/// Reports a schedule whose last backup may be incomplete. A restore would choose that backup by default.
fn incomplete(schedule: &BackupSchedule) -> Option<Finding> {
    let warning = schedule.state.as_ref().map(|state| &state.warning).filter(|warning| !warning.is_empty())?;
    let subject = format!("schedule {}", schedule.name);
    let found = finding(Severity::Warning, "backup-incomplete", &subject, format!("in {subject}, {warning}"));
    Some(found.help(
        "take another backup when the restore has ended or the standby is following",
        format!("kvctl backup schedule run {}", schedule.name),
    ))
}

/// Reports a keyspace that a schedule names and skips. No `keyspaces` means that the cluster did not list them.
fn names_deleted(schedule: &BackupSchedule, keyspaces: &[Keyspace]) -> Option<String> {
    let is_deleted = |name: &&String| !keyspaces.is_empty() && keyspaces.iter().all(|one| one.name != **name);
    let name = schedule.keyspaces.iter().find(is_deleted)?;
    Some(format!(
        "schedule {} skips keyspace {name}, which was deleted: create the schedule again without it",
        schedule.name
    ))
}

/// Returns the problem of a schedule. A backup that is still running is not a problem.
fn wrong(schedule: &BackupSchedule, now_ms: u64) -> Option<String> {
    let state = schedule.state.clone().unwrap_or_default();
    let last = match state.done_ms {
        0 => "none has succeeded yet".to_owned(),
        done => format!("the last successful one began {} ago", human::age(now_ms, done)),
    };
    if !state.failure.is_empty() {
        return Some(format!("the backups of schedule {} are failing, and {last}: {}", schedule.name, state.failure));
    }
    if is_overdue(schedule, now_ms) {
        let every = human::duration(Duration::from_secs(schedule.every_seconds));
        return Some(format!("schedule {} makes a backup every {every}, and {last}", schedule.name));
    }
    if !schedule.archive {
        return None;
    }
    if !state.archive_failure.is_empty() {
        return Some(format!("schedule {} cannot archive changes: {}", schedule.name, state.archive_failure));
    }
    let since = state.archived_ms.max(schedule.first_ms);
    let behind = || {
        format!(
            "schedule {} has archived no change for {} in at least one keyspace",
            schedule.name,
            human::age(now_ms, since)
        )
    };
    is_archive_behind(schedule, now_ms).then(behind)
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::BackupState;

    use super::*;

    /// Earlier builds accepted and stored such schedules.
    #[test]
    fn a_schedule_with_the_largest_numbers_is_not_late() {
        let schedule =
            BackupSchedule { first_ms: u64::MAX, every_seconds: u64::MAX, archive: true, ..Default::default() };
        assert_eq!(wrong(&schedule, 1000), None);
    }

    #[test]
    fn only_failing_or_long_overdue_backups_are_reported() {
        let wrong = |now: u64, state: BackupState| {
            let schedule = BackupSchedule {
                name: "daily".into(),
                first_ms: 1000,
                every_seconds: 1000,
                archive: true,
                state: Some(state),
                ..BackupSchedule::default()
            };
            wrong(&schedule, now * 1000).unwrap_or_default()
        };
        let state = |done: u64, archived: u64| BackupState {
            done_ms: done * 1000,
            archived_ms: archived * 1000,
            ..BackupState::default()
        };
        assert_eq!(wrong(100, state(0, 0)), "");
        assert_eq!(wrong(1999, state(10, 1800)), "");
        assert!(wrong(2100, state(10, 2000)).contains("every 16m 40s, and the last successful one began"));
        assert!(wrong(2100, state(0, 2000)).contains("none has succeeded yet"));
        assert!(wrong(1500, state(1000, 1000)).contains("has archived no change for"));
        let failed = BackupState { failure: "no such bucket".into(), ..state(1000, 1400) };
        assert!(wrong(1500, failed).ends_with("ago: no such bucket"));
        let failed = BackupState { archive_failure: "no such bucket".into(), ..state(1000, 1400) };
        assert!(wrong(1500, failed).contains("cannot archive changes"));
    }
}
