//! The catalog's rules for etcd keyspaces.
//!
//! Invariants: an etcd keyspace is a range keyspace with one shard, a retention and no maximum age. Its generation
//! grows whenever it opens to etcd clients that may remember revisions of another keyspace.
//!
//! Not here: raising the revisions for a new generation (kv-raft); refusing a split (`edits::splits`).

use kv_node_base::refusals::refused;
use kv_node_catalog::records::Records;
use kv_proto::errors::{ServiceError, Violation};
use kv_proto::etcd::DEFAULT_RETENTION_SECONDS;
use kv_proto::levels::ETCD;
use kv_proto::pb::admin::v1::{
    CreateKeyspaceRequest, Keyspace, KeyspaceKind, KeyspaceLink, LinkRole, SplitMode, UpdateKeyspaceRequest,
};
use kv_proto::redis_rows;

use crate::edits::{check_level, cluster, levels, tenants};

const ONE_SHARD: &str = "must not be set for an etcd keyspace, which has one shard: create further etcd keyspaces to \
    spread the load";
const NO_SPLITS: &str = "must be off for an etcd keyspace, which has one shard: create further etcd keyspaces to \
    spread the load";
const NO_HASH: &str = "must be range for an etcd keyspace, whose clients read keys in order: leave it out";
const NO_MAX_AGE: &str = "must not be set for an etcd keyspace: attach its keys to leases instead";
const NO_REDIS: &str = "belongs to a Redis database, which cannot be an etcd keyspace: use another name";
const NO_TENANT_KEYS: &str = "has its own encryption keys, so an etcd keyspace could not compare its values: use a \
    tenant without them, and encryption at rest";
const NEEDS_RETENTION: &str = "must not be 0 for an etcd keyspace, whose watches need history: set at least 1 second";
const NO_MERGES: &str = "must not be a standby that accepts writes, because two etcd keyspaces cannot share their \
    revisions: use a read-only standby";

/// Refuses an etcd keyspace below its feature level.
pub(super) fn check_etcd_level(level: u32, request: &CreateKeyspaceRequest) -> Result<(), ServiceError> {
    if request.etcd { check_level(level, ETCD, "etcd keyspaces") } else { Ok(()) }
}

/// Checks a request for an etcd keyspace, and fills in its defaults. Returns any other request as it is.
pub(super) fn resolve(
    records: &Records,
    request: &CreateKeyspaceRequest,
) -> Result<CreateKeyspaceRequest, ServiceError> {
    let mut resolved = request.clone();
    if !request.etcd {
        check_no_etcd_user(records, &request.name)?;
        return Ok(resolved);
    }
    check_etcd_level(levels::of_cluster(&cluster(records)?).0, request)?;
    let is_ordered =
        matches!(KeyspaceKind::try_from(request.kind), Ok(KeyspaceKind::Range | KeyspaceKind::Unspecified));
    check(&[
        (redis_rows::database(&request.name).is_some(), "name", NO_REDIS),
        (!is_ordered, "kind", NO_HASH),
        (request.shards > 1 && request.split_keys.is_empty(), "shards", ONE_SHARD),
        (!request.split_keys.is_empty(), "split_keys", ONE_SHARD),
        (request.max_age_seconds != 0, "max_age_seconds", NO_MAX_AGE),
        (tenants::by_name(records, &request.tenant).is_ok_and(|tenant| tenant.is_sealed), "tenant", NO_TENANT_KEYS),
    ])?;
    resolved.set_kind(KeyspaceKind::Range);
    if resolved.retention_seconds == 0 {
        resolved.retention_seconds = DEFAULT_RETENTION_SECONDS;
    }
    Ok(resolved)
}

/// Refuses an ordinary keyspace under a name at which a user expects an etcd keyspace.
fn check_no_etcd_user(records: &Records, name: &str) -> Result<(), ServiceError> {
    let Some(user) = records.users.values().find(|user| !name.is_empty() && user.etcd_keyspace == name) else {
        return Ok(());
    };
    Err(refused(format!(
        "{name:?} is the etcd keyspace of user {:?}: create it with --etcd, or use another name",
        user.name
    )))
}

/// Checks an update that has turned `before` into `keyspace`, and applies it to the etcd state, if there is one.
pub(super) fn update(
    keyspace: &mut Keyspace,
    before: &Keyspace,
    request: &UpdateKeyspaceRequest,
    now_ms: u64,
) -> Result<(), ServiceError> {
    let Some(mut etcd) = keyspace.etcd else { return Ok(()) };
    check(&[
        (keyspace.retention_seconds == 0, "retention_seconds", NEEDS_RETENTION),
        (keyspace.max_age_seconds != 0, "max_age_seconds", NO_MAX_AGE),
        (keyspace.split() != SplitMode::Off, "split", NO_SPLITS),
        (keyspace.split_bytes != 0, "split_bytes", ONE_SHARD),
        (role(keyspace) == LinkRole::Merges, "link.role", NO_MERGES),
    ])?;
    etcd.is_restoring = request.is_restoring.unwrap_or(etcd.is_restoring);
    // The restore could not write, so the keyspace would stay closed after a takeover.
    if etcd.is_restoring && is_closed_by_link(keyspace) {
        let why = if is_closed_by_link(before) {
            "is a standby or was handed over: restore it under another name, or run `kvctl replicate promote` first"
        } else {
            "holds an unfinished restore: repeat `kvctl backup restore` to finish it, or delete the keyspace"
        };
        return Err(refused(format!("keyspace {:?} {why}", keyspace.name)));
    }
    if request.is_restoring == Some(false) || (is_closed_by_link(before) && !is_closed_by_link(keyspace)) {
        // A time rather than a count, because a recovered catalog may have lost a generation.
        etcd.generation = now_ms.max(etcd.generation.saturating_add(1));
    }
    keyspace.etcd = Some(etcd);
    Ok(())
}

fn role(keyspace: &Keyspace) -> LinkRole {
    keyspace.link.as_ref().map_or(LinkRole::Unspecified, KeyspaceLink::role)
}

fn is_closed_by_link(keyspace: &Keyspace) -> bool {
    matches!(role(keyspace), LinkRole::Follows | LinkRole::HandedOver)
}

/// Reports all broken rules. Each rule says whether it is broken, and has a field and a description.
fn check(rules: &[(bool, &str, &str)]) -> Result<(), ServiceError> {
    let broken = rules.iter().filter(|(is_broken, ..)| *is_broken);
    let violations: Vec<_> =
        broken.map(|&(_, field, why)| Violation { field: field.into(), description: why.to_owned() }).collect();
    if violations.is_empty() { Ok(()) } else { Err(ServiceError::Invalid { violations }) }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::EtcdKeyspace;

    use super::*;

    fn keyspace(role: LinkRole) -> Keyspace {
        Keyspace {
            retention_seconds: 60,
            split: SplitMode::Off.into(),
            link: (role != LinkRole::Unspecified).then(|| KeyspaceLink { role: role.into(), ..Default::default() }),
            etcd: Some(EtcdKeyspace { generation: 50, is_restoring: false }),
            ..Keyspace::default()
        }
    }

    fn updated(from: LinkRole, to: LinkRole, is_restoring: Option<bool>, now_ms: u64) -> EtcdKeyspace {
        let mut after = keyspace(to);
        let request = UpdateKeyspaceRequest { is_restoring, ..Default::default() };
        update(&mut after, &keyspace(from), &request, now_ms).unwrap();
        after.etcd.unwrap()
    }

    #[test]
    fn the_generation_grows_exactly_when_a_link_opens_the_keyspace() {
        let open = [LinkRole::Unspecified, LinkRole::TookOver];
        let closed = [LinkRole::Follows, LinkRole::HandedOver];
        for from in [open, closed].concat() {
            for to in [open, closed].concat() {
                let expected = if closed.contains(&from) && open.contains(&to) { 90 } else { 50 };
                assert_eq!(updated(from, to, None, 90).generation, expected, "{from:?} to {to:?}");
            }
        }
    }

    #[test]
    fn a_restore_and_a_standby_exclude_each_other() {
        let standby = keyspace(LinkRole::Follows);
        let request = UpdateKeyspaceRequest { is_restoring: Some(true), ..Default::default() };
        let error = update(&mut standby.clone(), &standby, &request, 7).unwrap_err();
        assert!(error.to_string().contains("is a standby"), "{error}");
        let etcd = Some(EtcdKeyspace { generation: 0, is_restoring: true });
        let restoring = Keyspace { etcd, ..keyspace(LinkRole::Unspecified) };
        let error = update(&mut Keyspace { etcd, ..standby }, &restoring, &Default::default(), 7).unwrap_err();
        assert!(error.to_string().contains("unfinished restore"), "{error}");
    }

    #[test]
    fn the_end_of_a_restore_starts_a_generation_even_if_the_clock_went_back() {
        let set = |is_restoring| updated(LinkRole::Unspecified, LinkRole::Unspecified, Some(is_restoring), 7);
        assert_eq!(set(true), EtcdKeyspace { generation: 50, is_restoring: true });
        assert_eq!(set(false), EtcdKeyspace { generation: 51, is_restoring: false });
    }
}
