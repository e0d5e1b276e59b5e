//! Describes what a planned change does beyond its fields: the data that it discards, and other effects. No I/O.
//!
//! Not here: the effects of a keyspace's settings, which `keyspace update` reports too (`cluster::keyspace::effects`).

use kv_proto::pb::admin::v1::Keyspace;

use super::change::{Action, Change};
use super::requests;
use super::schema::Kind;
use super::state::ClusterState;
use super::value::{Fields, Value};
use crate::commands::cluster::keyspace::effects::{empty_zones, is_lower_limit, update_losses};

/// Returns the data that a change discards, which applying an earlier file does not bring back.
pub(super) fn losses(change: &Change, state: &ClusterState) -> Vec<String> {
    match (change.id.0, change.action) {
        (Kind::Keyspace, Action::Delete) => vec!["all its keys, with their old versions".to_owned()],
        (Kind::Keyspace, Action::Update) => {
            let current = |field| change.before.number(field).unwrap_or(0);
            let current = Keyspace {
                retention_seconds: current("retention"),
                max_age_seconds: current("max_age"),
                replicas: requests::replicas(&change.before).unwrap_or(0),
                ..Keyspace::default()
            };
            update_losses(&current, &requests::update_keyspace(change))
        }
        (Kind::User, Action::Delete) => vec!["the user's password and API keys".to_owned()],
        (Kind::Schedule, Action::Create | Action::Update) => {
            let after = change.after();
            let is_shorter =
                predecessor(&after, state).is_some_and(|before| is_lower_limit(keep(before), keep(&after)));
            is_shorter.then(|| old_backups(&after)).into_iter().collect()
        }
        (Kind::Keyspace | Kind::User, Action::Create)
        | (Kind::User, Action::Update)
        | (Kind::Schedule, Action::Delete)
        | (Kind::Setting | Kind::Tenant | Kind::Role, _) => Vec::new(),
    }
}

/// Returns the effects of a change that need no confirmation.
pub(super) fn notes(change: &Change, state: &ClusterState) -> Vec<String> {
    match (change.id.0, change.action) {
        (Kind::Tenant, _) if deletes_tenant_with_keys(change, state) => {
            vec!["its encryption keys are kept for its backups; only kvctl tenant erase destroys them".to_owned()]
        }
        (Kind::Keyspace, Action::Create | Action::Update) => {
            let zones: Vec<String> = change.changed.names("leader_zones").into_iter().collect();
            let replicas = (change.action == Action::Update && change.changed.has("replicas"))
                .then(|| "its replicas change in the background; kvctl action list shows the progress".to_owned());
            let retention =
                [&change.before, &change.changed].iter().all(|fields| fields.number("retention") == Some(0));
            let retention = retention.then(|| "consumer groups will not give it a retention".to_owned());
            empty_zones(&zones, &state.nodes).into_iter().chain(replicas).chain(retention).collect()
        }
        (Kind::Schedule, Action::Delete) => vec!["its backups stay in the target".to_owned()],
        (Kind::Schedule, Action::Create | Action::Update) => schedule_notes(&change.after(), state),
        (Kind::Keyspace, Action::Delete) | (Kind::Setting | Kind::Tenant | Kind::Role | Kind::User, _) => Vec::new(),
    }
}

/// Returns whether the change deletes an encrypted tenant that has not been erased.
pub(super) fn deletes_tenant_with_keys(change: &Change, state: &ClusterState) -> bool {
    change.action == Action::Delete && change.before.flag("encrypted") && !state.erased_tenants.contains(&change.id.1)
}

/// Returns a schedule's target in a form that can be compared.
pub(super) fn location(schedule: &Fields) -> &str {
    schedule.text("target").unwrap_or_default().trim_start_matches("file://").trim_end_matches('/')
}

/// Returns the existing schedule that writes to the same target, whatever its name.
fn predecessor<'a>(schedule: &Fields, state: &'a ClusterState) -> Option<&'a Fields> {
    let mut schedules = state.objects.iter().filter(|(id, _)| id.0 == Kind::Schedule).map(|(_, fields)| fields);
    schedules.find(|other| location(other) == location(schedule))
}

fn keep(schedule: &Fields) -> u64 {
    schedule.number("keep").unwrap_or(0)
}

fn old_backups(schedule: &Fields) -> String {
    format!(
        "backups and archived changes that only a restore to more than {} ago needs",
        Value::Seconds(keep(schedule))
    )
}

fn schedule_notes(after: &Fields, state: &ClusterState) -> Vec<String> {
    let Some(before) = predecessor(after, state) else {
        // The planner cannot see what the target holds.
        let note =
            (keep(after) > 0).then(|| "`keep` also applies to this cluster's earlier backups in the target".to_owned());
        return note.into_iter().collect();
    };
    let is_turned_off = |flag| before.flag(flag) && !after.flag(flag);
    let (had, has) = (before.names("keyspaces"), after.names("keyspaces"));
    // An empty list means all keyspaces.
    let has_fewer_keyspaces = !has.is_empty() && (had.is_empty() || !had.is_subset(&has));
    let notes = [
        (has_fewer_keyspaces, "keyspaces that it does not list are no longer backed up"),
        (is_turned_off("users"), "users, roles and tenants are no longer backed up"),
        (is_turned_off("archive"), "changes are no longer archived for point-in-time recovery"),
    ];
    notes.into_iter().filter(|(applies, _)| *applies).map(|(_, note)| note.to_owned()).collect()
}
