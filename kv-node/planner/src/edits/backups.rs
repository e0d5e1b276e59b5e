//! Catalog edits that create, replace and delete backup schedules and record the results of their runs.
//!
//! Not here: deciding when a backup is due (`backups`).

use kv_node_base::refusals::refused;
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, RecordKey, Records};
use kv_proto::errors::{ServiceError, Violation};
use kv_proto::levels::SCHEDULES;
use kv_proto::limits::EXPIRES_MS_MAX;
use kv_proto::pb::admin::v1::{BackupSchedule, BackupState, Keyspace};
use kv_proto::schedules::ARCHIVE_RETENTION_SECONDS;

use super::bootstrap::SYSTEM_NAME;
use super::named_records::{check_name, exists, missing};
use super::require_level;

/// Maximum number of schedules. All of them may run a backup at the same time.
const SCHEDULES_MAX: usize = 16;

/// Minimum backup interval. A backup puts load on every shard, however little has changed.
const EVERY_SECONDS_MIN: u64 = 60;

/// A century.
const EVERY_SECONDS_MAX: u64 = 100 * 366 * 24 * 3600;

/// Maximum length of a target's path or URL.
const TARGET_BYTES_MAX: usize = 1024;

/// Creates a backup schedule, and gives its keyspaces the retention that its archive needs.
pub fn create(
    records: &Records,
    schedule: &BackupSchedule,
    now_ms: u64,
) -> Result<(Change, BackupSchedule), ServiceError> {
    add(records, schedule, None, now_ms)
}

/// Like [`create`], and deletes the schedule of that name in the same change. The new id ends the old schedule's work.
pub fn replace(
    records: &Records,
    schedule: &BackupSchedule,
    now_ms: u64,
) -> Result<(Change, BackupSchedule), ServiceError> {
    add(records, schedule, find(records, &schedule.name).ok().map(|known| known.schedule_id), now_ms)
}

fn add(
    records: &Records,
    schedule: &BackupSchedule,
    replaced_id: Option<u64>,
    now_ms: u64,
) -> Result<(Change, BackupSchedule), ServiceError> {
    let mut cluster = require_level(records, SCHEDULES, "backup schedules")?;
    check_name(&schedule.name)?;
    let violations = violations(schedule);
    if !violations.is_empty() {
        return Err(ServiceError::Invalid { violations });
    }
    let known = |name: &String| records.keyspaces.values().any(|known| known.name == *name && *name != SYSTEM_NAME);
    if let Some(name) = schedule.keyspaces.iter().find(|name| !known(name)) {
        return Err(ServiceError::KeyspaceNotFound { name: name.clone() });
    }
    let others = || records.backup_schedules.values().filter(|known| Some(known.schedule_id) != replaced_id);
    if others().any(|known| known.name == schedule.name) {
        return Err(exists("schedule", &schedule.name));
    }
    let location = |target: &str| target.trim_start_matches("file://").trim_end_matches('/').to_owned();
    let same = others().find(|known| location(&known.target) == location(&schedule.target));
    if let Some(known) = same {
        let why = format!(
            "schedule {} already writes to that target, and the two would delete each other's files: choose \
             another directory or prefix",
            known.name
        );
        return Err(refused(why));
    }
    if others().count() >= SCHEDULES_MAX {
        return Err(refused(format!("the cluster has the maximum of {SCHEDULES_MAX} schedules: delete one")));
    }
    let schedule_id = cluster.next_backup_schedule_id.max(1);
    cluster.next_backup_schedule_id = schedule_id + 1;
    let first_ms = if schedule.first_ms == 0 { now_ms } else { schedule.first_ms };
    let schedule = BackupSchedule { schedule_id, first_ms, state: None, ..schedule.clone() };
    let mut change = Change::default();
    if let Some(replaced_id) = replaced_id {
        change.delete(RecordKey::BackupSchedule(replaced_id));
    }
    change.put(Record::Cluster(cluster)).put(Record::BackupSchedule(schedule.clone()));
    for known in records.keyspaces.values().filter(|known| schedule.leaves_out(known, records.tenants.values())) {
        change.put(Record::Keyspace(Keyspace {
            first_retention_seconds: known.first_retention_seconds.or(Some(0)),
            retention_seconds: ARCHIVE_RETENTION_SECONDS,
            epoch: known.epoch + 1,
            ..known.clone()
        }));
    }
    Ok((change, schedule))
}

/// Returns the retention of a new keyspace: the requested one, unless a schedule's archive would then leave it out.
///
/// Creating a keyspace and creating a schedule both write the cluster record, so neither can miss the other.
pub(super) fn initial_retention_seconds(records: &Records, requested: &Keyspace) -> u64 {
    let leaves_out = |schedule: &BackupSchedule| schedule.leaves_out(requested, records.tenants.values());
    if records.backup_schedules.values().any(leaves_out) {
        ARCHIVE_RETENTION_SECONDS
    } else {
        requested.retention_seconds
    }
}

fn violations(schedule: &BackupSchedule) -> Vec<Violation> {
    let BackupSchedule { target, every_seconds, full_every_seconds, keep_seconds, .. } = schedule;
    let checks = [
        ("target", target.is_empty() || target.len() > TARGET_BYTES_MAX, "must be 1 to 1024 bytes".to_owned()),
        ("every_seconds", *every_seconds < EVERY_SECONDS_MIN, format!("must be at least {EVERY_SECONDS_MIN}")),
        ("every_seconds", *every_seconds > EVERY_SECONDS_MAX, format!("must be at most {EVERY_SECONDS_MAX}")),
        (
            "first_ms",
            schedule.first_ms > EXPIRES_MS_MAX,
            "must be milliseconds since 1970, before the year 10000".to_owned(),
        ),
        (
            "full_every_seconds",
            (1..*every_seconds).contains(full_every_seconds),
            "must be at least every_seconds, or 0 to make every backup a full backup".to_owned(),
        ),
        (
            "keep_seconds",
            (1..*every_seconds).contains(keep_seconds),
            "must be at least every_seconds, or 0 to keep all backups".to_owned(),
        ),
    ];
    let found = checks.into_iter().filter(|(_, is_wrong, _)| *is_wrong);
    found.map(|(field, _, description)| Violation { field: field.into(), description }).collect()
}

/// Returns the schedule with this name.
pub fn find<'r>(records: &'r Records, name: &str) -> Result<&'r BackupSchedule, ServiceError> {
    records.backup_schedules.values().find(|schedule| schedule.name == name).ok_or_else(|| missing("schedule", name))
}

/// Deletes a backup schedule.
pub fn delete(records: &Records, name: &str) -> Result<Change, ServiceError> {
    let known = find(records, name)?;
    let mut change = Change::default();
    change.delete(RecordKey::BackupSchedule(known.schedule_id));
    Ok(change)
}

/// Updates a schedule's run state. The change is empty if the schedule was deleted.
pub fn note(records: &Records, schedule_id: u64, edit: impl FnOnce(&mut BackupState)) -> Change {
    let mut change = Change::default();
    if let Some(known) = records.backup_schedules.get(&schedule_id) {
        let mut schedule = known.clone();
        edit(schedule.state.get_or_insert_default());
        if schedule != *known {
            change.put(Record::BackupSchedule(schedule));
        }
    }
    change
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::Cluster;

    use super::*;

    fn records() -> Records {
        let cluster = Cluster { feature_level: SCHEDULES, ..Cluster::default() };
        Records { cluster: Some(cluster), ..Records::default() }
    }

    fn daily() -> BackupSchedule {
        let (name, target) = ("daily".to_owned(), "s3://b".to_owned());
        BackupSchedule { name, target, every_seconds: 86_400, ..BackupSchedule::default() }
    }

    #[test]
    fn a_schedule_starts_now_or_at_the_given_time_and_has_a_unique_name() {
        let (change, made) = create(&records(), &daily(), 7).unwrap();
        assert_eq!((made.schedule_id, made.first_ms), (1, 7));
        let records = change.applied_to(&records(), kv_proto::timestamp::Timestamp(1));
        assert!(matches!(create(&records, &daily(), 8), Err(ServiceError::AlreadyExists { .. })));
        let other = BackupSchedule { name: "other".into(), first_ms: 99, ..daily() };
        assert!(matches!(create(&records, &other, 8), Err(ServiceError::Refused { .. })), "it is of the same target");
        let other = BackupSchedule { target: "s3://b/other".into(), ..other };
        let (_, made) = create(&records, &other, 8).unwrap();
        assert_eq!((made.schedule_id, made.first_ms), (2, 99));
        let done = note(&records, 1, |state| state.done_ms = 5);
        let records = done.applied_to(&records, kv_proto::timestamp::Timestamp(2));
        assert_eq!(records.backup_schedules[&1].state.as_ref().unwrap().done_ms, 5);
        assert!(note(&records, 1, |state| state.done_ms = 5).is_empty() && note(&records, 9, |_| ()).is_empty());
        let records = delete(&records, "daily").unwrap().applied_to(&records, kv_proto::timestamp::Timestamp(3));
        assert!(records.backup_schedules.is_empty() && delete(&records, "daily").is_err());
    }

    #[test]
    fn an_archiving_schedule_gives_a_retention_only_to_selected_keyspaces_without_one() {
        let mut records = records();
        for (keyspace_id, name, retention_seconds) in [(5, "plain", 0), (6, "short", 1), (7, "other", 0)] {
            let keyspace = Keyspace { keyspace_id, name: name.into(), retention_seconds, ..Keyspace::default() };
            records.keyspaces.insert(keyspace_id, keyspace);
        }
        for (archive, expected) in [(false, [0, 1, 0]), (true, [ARCHIVE_RETENTION_SECONDS, 1, 0])] {
            let schedule = BackupSchedule { archive, keyspaces: vec!["plain".into(), "short".into()], ..daily() };
            let (change, _) = create(&records, &schedule, 7).unwrap();
            let after = change.applied_to(&records, kv_proto::timestamp::Timestamp(1));
            assert_eq!([5, 6, 7].map(|id| after.keyspaces[&id].retention_seconds), expected);
            assert_eq!([5, 6, 7].map(|id| initial_retention_seconds(&after, &records.keyspaces[&id])), expected);
        }
    }

    #[test]
    fn every_fault_of_a_schedule_is_named() {
        let wrong = BackupSchedule {
            target: String::new(),
            every_seconds: 59,
            full_every_seconds: 1,
            keep_seconds: 58,
            ..daily()
        };
        let Err(ServiceError::Invalid { violations }) = create(&records(), &wrong, 0) else { panic!("it was taken") };
        let fields: Vec<_> = violations.iter().map(|violation| violation.field.as_str()).collect();
        assert_eq!(fields, ["target", "every_seconds", "full_every_seconds", "keep_seconds"]);
        let huge = BackupSchedule { every_seconds: u64::MAX, first_ms: u64::MAX, ..daily() };
        let fields: Vec<_> = super::violations(&huge).into_iter().map(|violation| violation.field).collect();
        assert_eq!(fields, ["every_seconds", "first_ms"]);
        let unknown = BackupSchedule { keyspaces: vec!["x".into()], ..daily() };
        assert!(matches!(create(&records(), &unknown, 0), Err(ServiceError::KeyspaceNotFound { .. })));
        let old = Records { cluster: Some(Cluster::default()), ..Records::default() };
        assert!(create(&old, &daily(), 0).is_err());
    }

    #[test]
    fn one_change_replaces_a_schedule_even_if_the_cluster_has_the_most_schedules() {
        let numbered = |n: usize| BackupSchedule { name: format!("s{n}"), target: format!("s3://b/{n}"), ..daily() };
        let replaced = |records: &Records, schedule: &BackupSchedule| {
            let (change, _) = replace(records, schedule, 7).unwrap();
            change.applied_to(records, kv_proto::timestamp::Timestamp(records.version + 1))
        };
        let full = (0..SCHEDULES_MAX).fold(records(), |records, n| replaced(&records, &numbered(n)));
        let after = replaced(&full, &BackupSchedule { every_seconds: 3600, ..numbered(0) });
        assert_eq!((after.backup_schedules.len(), find(&after, "s0").unwrap().every_seconds), (SCHEDULES_MAX, 3600));
        assert!(!after.backup_schedules.contains_key(&1), "the old schedule's work would continue");
        let taken = BackupSchedule { target: numbered(1).target, ..numbered(0) };
        assert!(matches!(replace(&full, &taken, 7), Err(ServiceError::Refused { .. })));
    }
}
