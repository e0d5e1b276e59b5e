//! Refuses keyspace settings that earlier releases accepted, but that would not work.

use kv_node_catalog::view::CatalogView;
use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::AuditLevel;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, Keyspace, KeyspaceState, UpdateKeyspaceRequest};
use kv_proto::redis_rows::BlockingSetting;

use super::etcd::check_etcd_level;
use super::failover::check_fast_failover;

/// Checks a creation on the node that receives it. The catalog's leader may run an earlier release, which would create
/// an ordinary keyspace instead of an etcd keyspace.
pub fn check_request(view: &CatalogView, request: &CreateKeyspaceRequest) -> Result<(), ServiceError> {
    // A node that has no catalog yet does not know the feature level.
    if view.members().next().is_some() {
        check_etcd_level(view.feature_levels().0, request)?;
    }
    check_fast_failover(view, request.fast_failover)?;
    check_create(view.keyspace(&request.name), request)
}

/// Refuses to create a keyspace whose settings would not work. `existing` is the keyspace of that name, for which
/// [`super::create`] has its own error. A copy of a keyspace, as in a restore, skips this check.
pub fn check_create(existing: Option<&Keyspace>, request: &CreateKeyspaceRequest) -> Result<(), ServiceError> {
    if existing.is_some_and(|keyspace| keyspace.state() != KeyspaceState::Deleting) {
        return Ok(());
    }
    check_audit(request.audit)?;
    if request.etcd {
        // Its own rules are stricter, and have other remedies.
        return Ok(());
    }
    let CreateKeyspaceRequest { kind, max_age_seconds, .. } = *request;
    check_redis(&Keyspace { name: request.name.clone(), kind, max_age_seconds, ..Keyspace::default() })
}

/// Refuses an update after which the keyspace's settings would not work. A Redis database that is blocked already
/// accepts every update. A copy of a keyspace, as in a restore, skips this check.
pub fn check_update(existing: Option<&Keyspace>, request: &UpdateKeyspaceRequest) -> Result<(), ServiceError> {
    check_audit(request.audit)?;
    if existing.and_then(BlockingSetting::of).is_some() {
        return Ok(());
    }
    let max_age_seconds = request.max_age_seconds.unwrap_or(0);
    check_redis(&Keyspace { name: request.name.clone(), max_age_seconds, ..Keyspace::default() })
}

/// An unknown level would turn the audit off.
fn check_audit(level: i32) -> Result<(), ServiceError> {
    AuditLevel::try_from(level).map(drop).map_err(|_| ServiceError::invalid("audit", "must be off, writes or all"))
}

fn check_redis(keyspace: &Keyspace) -> Result<(), ServiceError> {
    let (field, rule, remedy) = match BlockingSetting::of(keyspace) {
        None => return Ok(()),
        Some(BlockingSetting::RangeKind) => ("kind", "must be hash", "create a hash keyspace"),
        Some(BlockingSetting::MaxAge) => ("max_age_seconds", "must not be set", "give its keys a TTL with EXPIRE"),
    };
    let name = &keyspace.name;
    let why = format!(
        "{rule} for {name}, because this Redis database would refuse all commands: {remedy}, or use a keyspace with \
         another name"
    );
    Err(ServiceError::invalid(field, why))
}
