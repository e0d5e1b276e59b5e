//! Builds the admin requests that create or update the object of a change. No I/O.

use kv_client::latest::access::{AuditLevel, NamedGrant, SaveRoleRequest, SaveTenantRequest, SaveUserRequest};
use kv_proto::pb::admin::v1::{
    BackupSchedule, CreateKeyspaceRequest, KeyspaceKind, LeaderZones, Setting, SplitMode, UpdateKeyspaceRequest,
    UpdateSettingsRequest,
};

use super::change::{Action, Change};
use super::value::{Fields, Permission};
use crate::commands::backup::schedule::{DAY_MS, next};

pub(super) fn setting(name: &str, fields: &Fields) -> UpdateSettingsRequest {
    let setting = Setting { name: name.to_owned(), value: fields.text("value").unwrap_or_default().to_owned() };
    UpdateSettingsRequest { set: vec![setting], reset: Vec::new() }
}

pub(super) fn tenant(change: &Change) -> SaveTenantRequest {
    SaveTenantRequest {
        name: change.id.1.clone(),
        create: change.action == Action::Create,
        operations_per_second: change.changed.number("ops"),
        bytes: change.changed.number("bytes"),
        connections: change.changed.number("connections"),
        sealed: change.changed.flag("encrypted"),
    }
}

pub(super) fn create_keyspace(change: &Change) -> CreateKeyspaceRequest {
    let fields = &change.changed;
    CreateKeyspaceRequest {
        name: change.id.1.clone(),
        kind: if fields.text("kind").map_or(fields.flag("etcd"), |kind| kind == "range") {
            KeyspaceKind::Range
        } else {
            KeyspaceKind::Hash
        }
        .into(),
        replicas: replicas(fields).unwrap_or(0),
        retention_seconds: fields.number("retention").unwrap_or(0),
        shards: fields.number("shards").map_or(0, |count| u32::try_from(count).unwrap_or(u32::MAX)),
        split_keys: fields.names("split_keys").into_iter().map(Into::into).collect(),
        tenant: fields.text("tenant").unwrap_or_default().to_owned(),
        audit: audit(fields).into(),
        max_age_seconds: fields.number("max_age").unwrap_or(0),
        etcd: fields.flag("etcd"),
        fast_failover: fast_failover(fields),
        is_restoring: false,
        replaces_keyspace_id: 0,
        is_first_use: false,
        is_redis_copy: false,
    }
}

/// Returns whether a new keyspace has fields that only an update can set.
pub(super) fn needs_update(change: &Change) -> bool {
    ["split", "split_size", "leader_zones"].iter().any(|field| change.changed.has(field))
}

pub(super) fn update_keyspace(change: &Change) -> UpdateKeyspaceRequest {
    let fields = &change.changed;
    let split = match fields.text("split") {
        Some("off") => SplitMode::Off,
        Some(_) => SplitMode::Auto,
        None => SplitMode::Unspecified,
    };
    let zones = fields.names("leader_zones").into_iter().collect();
    UpdateKeyspaceRequest {
        name: change.id.1.clone(),
        audit: audit(fields).into(),
        max_age_seconds: fields.number("max_age"),
        split: split.into(),
        split_bytes: fields.number("split_size"),
        leader_zones: fields.has("leader_zones").then_some(LeaderZones { zones }),
        retention_seconds: fields.number("retention"),
        fast_failover: fast_failover(fields),
        replicas: replicas(fields).filter(|_| change.action == Action::Update),
        tenant: fields.text("tenant").filter(|_| change.action == Action::Update).map(str::to_owned),
        ..UpdateKeyspaceRequest::default()
    }
}

pub(super) fn replicas(fields: &Fields) -> Option<u32> {
    fields.text("replicas")?.parse().ok()
}

fn fast_failover(fields: &Fields) -> Option<bool> {
    fields.has("fast_failover").then(|| fields.flag("fast_failover"))
}

fn audit(fields: &Fields) -> AuditLevel {
    match fields.text("audit") {
        Some("all") => AuditLevel::All,
        Some("writes") => AuditLevel::Writes,
        Some(_) => AuditLevel::Off,
        None => AuditLevel::Unspecified,
    }
}

pub(super) fn role(change: &Change) -> SaveRoleRequest {
    let before = change.before.grants();
    let after = change.after().grants();
    let grant = |Permission { keyspace, prefix, verb }| NamedGrant { verbs: vec![verb], keyspace, prefix };
    SaveRoleRequest {
        name: change.id.1.clone(),
        create: change.action == Action::Create,
        add: after.difference(&before).cloned().map(grant).collect(),
        remove: before.difference(&after).cloned().map(grant).collect(),
    }
}

pub(super) fn user(change: &Change) -> SaveUserRequest {
    let before = change.before.names("roles");
    let after = change.after().names("roles");
    SaveUserRequest {
        name: change.id.1.clone(),
        create: change.action == Action::Create,
        password: change.changed.text("password").map(str::to_owned),
        add_roles: after.difference(&before).cloned().collect(),
        remove_roles: before.difference(&after).cloned().collect(),
        tenant: change.changed.text("tenant").map(str::to_owned),
        operations_per_second: change.changed.number("ops"),
        etcd_keyspace: change.changed.text("etcd_keyspace").map(str::to_owned),
        ..SaveUserRequest::default()
    }
}

pub(super) fn schedule(change: &Change, now_ms: u64) -> BackupSchedule {
    let fields = change.after();
    // A replacement starts in the past, so that backups do not pause until its time of day.
    let since_ms = if change.action == Action::Update { now_ms.saturating_sub(DAY_MS) } else { now_ms };
    BackupSchedule {
        name: change.id.1.clone(),
        target: fields.text("target").unwrap_or_default().to_owned(),
        keyspaces: fields.names("keyspaces").into_iter().collect(),
        first_ms: fields.time_of_day("at").map_or(0, |at| next(at, since_ms)),
        every_seconds: fields.number("every").unwrap_or(DAY_MS / 1000),
        full_every_seconds: fields.number("full_every").unwrap_or(0),
        keep_seconds: fields.number("keep").unwrap_or(0),
        bytes_per_second: fields.number("rate").unwrap_or(0),
        archive: fields.flag("archive"),
        users: fields.flag("users"),
        ..BackupSchedule::default()
    }
}
