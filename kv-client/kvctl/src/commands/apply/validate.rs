//! Has the cluster check settings, keyspaces and schedules in dry runs, and locates its objections in the file.
//!
//! A dry run does not see the plan's earlier changes, so references to other objects are left to the planner.

use kv_client::Admin;
use kv_client::latest::{Latest, ServiceError};
use kv_proto::levels::{ADDED_TENANTS, CALLER_RATE_LIMITS, ETCD, FAST_FAILOVER, USER_ETCD_KEYSPACES};
use kv_proto::pb::admin::v1::{BackupSchedule, CreateBackupScheduleRequest};
use kv_proto::timestamp::now_ms;

use super::change::{Action, Change};
use super::manifest::Manifest;
use super::problem::Problem;
use super::requests;
use super::schema::{Kind, ObjectId};
use super::state::ClusterState;
use super::value::Value;
use crate::commands::cluster::keyspace::{failover, replicas, tenant};
use crate::commands::security::user::{ETCD_KEYSPACES, RATE_LIMITS};
use crate::io::exit::{Explain as _, Failure, upgrade_needed};

/// Rewrites the file's settings as the cluster would store them, since only nodes know their types.
pub(super) async fn canonicalize_settings(
    dry_run: &Admin<Latest>,
    manifest: &mut Manifest,
    state: &ClusterState,
) -> Result<Vec<Problem>, Failure> {
    let mut refused = Vec::new();
    for (id, object) in manifest.objects.iter_mut().filter(|(id, _)| id.0 == Kind::Setting) {
        match dry_run.update_settings(requests::setting(&id.1, &object.fields)).await {
            Ok(response) => {
                if let Some(change) = response.changes.into_iter().find(|change| change.name == id.1) {
                    object.fields.0.insert("value", Value::Text(change.after));
                } else if let Some(current) = state.objects.get(id) {
                    object.fields = current.clone();
                }
            }
            Err(error) => refused.push((id.clone(), objections(&error)?)),
        }
    }
    Ok(refused.into_iter().flat_map(|(id, objections)| locate(manifest, &id, objections)).collect())
}

/// Sends the changes of keyspaces and schedules as dry runs.
pub(super) async fn rehearse(
    dry_run: &Admin<Latest>,
    manifest: &Manifest,
    state: &ClusterState,
    changes: &[Change],
) -> Result<Vec<Problem>, Failure> {
    let frees_schedule = changes.iter().any(|change| change.id.0 == Kind::Schedule && change.action != Action::Create);
    let mut problems = Vec::new();
    for change in changes {
        let error = match (change.id.0, change.action) {
            (Kind::Keyspace, _) if change.changed.flag("fast_failover") && state.feature_level < FAST_FAILOVER => {
                problems.push(manifest.problem(&change.id, "fast_failover", failover::unsupported()));
                None
            }
            (Kind::Keyspace, Action::Create) => {
                let mut request = requests::create_keyspace(change);
                if !state.objects.contains_key(&(Kind::Tenant, request.tenant.clone())) {
                    request.tenant.clear();
                }
                let created = dry_run.create_keyspace(request).await;
                // A node of an earlier release ignores the flag.
                let keyspace = created.as_ref().ok().and_then(|created| created.keyspace.as_ref());
                if change.changed.flag("etcd") && keyspace.is_some_and(|keyspace| keyspace.etcd.is_none()) {
                    problems.push(manifest.problem(&change.id, "etcd", upgrade_needed("etcd keyspaces", ETCD)));
                }
                created.err()
            }
            (Kind::Keyspace, Action::Update) if change.changed.has("tenant") && state.feature_level < ADDED_TENANTS => {
                problems.push(manifest.problem(&change.id, "tenant", tenant::unsupported()));
                None
            }
            (Kind::Keyspace, Action::Update) => {
                let mut request = requests::update_keyspace(change);
                // The planner has checked a tenant that is new or encrypted.
                let is_plain = |name: &String| {
                    state.objects.get(&(Kind::Tenant, name.clone())).is_some_and(|tenant| !tenant.flag("encrypted"))
                };
                request.tenant = request.tenant.filter(is_plain);
                let voters = request.replicas;
                let updated = dry_run.update_keyspace(request).await;
                if updated.as_ref().is_ok_and(|updated| replicas::is_ignored(voters, updated.keyspace.as_ref())) {
                    problems.push(manifest.problem(&change.id, "replicas", replicas::UNSUPPORTED));
                }
                updated.err()
            }
            (Kind::Schedule, Action::Create | Action::Update) => {
                let schedule = Some(BackupSchedule { keyspaces: Vec::new(), ..requests::schedule(change, now_ms()) });
                let request = CreateBackupScheduleRequest { schedule, replace: false };
                let error = dry_run.create_backup_schedule(request).await.err();
                // The cluster looks for conflicts last, and still has the schedules that the plan deletes or replaces.
                error.filter(|error| !(frees_schedule && is_conflict(error)))
            }
            (Kind::User, _) => {
                problems.extend(unsupported_user_fields(manifest, change, state.feature_level));
                None
            }
            _ => None,
        };
        if let Some(error) = error {
            problems.extend(locate(manifest, &change.id, objections(&error)?));
        }
    }
    Ok(problems)
}

/// Reports the fields of a user that need a higher feature level.
fn unsupported_user_fields(manifest: &Manifest, change: &Change, level: u32) -> Vec<Problem> {
    let mut problems = Vec::new();
    if level < CALLER_RATE_LIMITS && change.changed.number("ops").unwrap_or(0) > 0 {
        problems.push(manifest.problem(&change.id, "ops", upgrade_needed(RATE_LIMITS, CALLER_RATE_LIMITS)));
    }
    if level < USER_ETCD_KEYSPACES && change.changed.text("etcd_keyspace").is_some_and(|name| !name.is_empty()) {
        let why = upgrade_needed(ETCD_KEYSPACES, USER_ETCD_KEYSPACES);
        problems.push(manifest.problem(&change.id, "etcd_keyspace", why));
    }
    problems
}

fn service_error(error: &kv_client::Error) -> Option<ServiceError> {
    error.service().map(|error| error.latest().error)
}

fn is_conflict(error: &kv_client::Error) -> bool {
    matches!(service_error(error), Some(ServiceError::AlreadyExists { .. } | ServiceError::Refused { .. }))
}

/// Returns the field and the text of each objection. Fails if the error is not about the request's content.
fn objections(error: &kv_client::Error) -> Result<Vec<(String, String)>, Failure> {
    if let Some(ServiceError::Invalid { violations }) = service_error(error) {
        return Ok(violations.into_iter().map(|violation| (violation.field, violation.description)).collect());
    }
    let failure = error.read("check the file");
    if is_conflict(error) { Ok(vec![(String::new(), failure.message().to_owned())]) } else { Err(failure) }
}

/// The protocol's durations have the suffix `_seconds`, which the file's fields lack.
fn locate(manifest: &Manifest, id: &ObjectId, objections: Vec<(String, String)>) -> Vec<Problem> {
    let problem = |(field, why): (String, String)| match field.strip_suffix("_seconds") {
        Some(field) => {
            let unit = if why.ends_with(|last: char| last.is_ascii_digit()) { " seconds" } else { "" };
            manifest.problem(id, field, format!("`{field}` {}{unit}", why.replace("every_seconds", "`every`")))
        }
        None => manifest.problem(id, &field, why),
    };
    objections.into_iter().map(problem).collect()
}
