//! The catalog's rules for etcd keyspaces.
//!
//! Invariants: an etcd keyspace is a range keyspace with one shard, a retention and no maximum age. Its generation
//! grows whenever it opens to etcd clients that may remember revisions of another keyspace.
//!
//! Not here: raising the revisions for a new generation (kv-raft); refusing a split (`edits::splits`).

use kv_node_base::refusals::refused;
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, Records};
use kv_proto::errors::{ServiceError, Violation};
use kv_proto::etcd::DEFAULT_RETENTION_SECONDS;
use kv_proto::levels::{ETCD, KEYSPACE_SWAP};
use kv_proto::pb::admin::v1::{
    Cluster, CreateKeyspaceRequest, EtcdKeyspace, Keyspace, KeyspaceKind, KeyspaceLink, LinkRole, SplitMode,
    UpdateKeyspaceRequest,
};
use kv_proto::redis_rows;

use crate::edits::{check_level, cluster, levels, tenants};

/// The number of deleted names that the catalog remembers. They take at most 17 KiB of the cluster's record.
const DELETED_NAMES_MAX: usize = 256;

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
const STAYS_CLOSED: &str = "must stay set in a staging keyspace: repeat `kvctl backup restore --replace`, or delete \
    the keyspace";
const NO_MERGES: &str = "must not be a standby that accepts writes, because two etcd keyspaces cannot share their \
    revisions: use a read-only standby";

/// Refuses an etcd keyspace below its feature level.
pub(super) fn check_etcd_level(level: u32, request: &CreateKeyspaceRequest) -> Result<(), ServiceError> {
    if request.replaces_keyspace_id != 0 {
        check_level(level, KEYSPACE_SWAP, "staging keyspaces")?;
    }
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

/// Returns the etcd state of a new keyspace. Under a name that may have been used before, revisions start raised.
pub(super) fn initial_state(
    cluster: &Cluster,
    request: &CreateKeyspaceRequest,
    now_ms: u64,
) -> Result<Option<EtcdKeyspace>, ServiceError> {
    if !request.etcd {
        return Ok(None);
    }
    let was_deleted = cluster.deleted_etcd_keyspaces.contains(&request.name);
    if was_deleted && request.is_first_use {
        return Err(ServiceError::KeyspaceNotFound { name: request.name.clone() });
    }
    let may_be_forgotten = cluster.deleted_etcd_keyspaces.len() >= DELETED_NAMES_MAX;
    let generation = if was_deleted || may_be_forgotten { now_ms } else { 0 };
    Ok(Some(EtcdKeyspace { generation, is_restoring: request.is_restoring, ..EtcdKeyspace::default() }))
}

/// Records the name of a deleted keyspace if etcd clients may remember its revisions.
pub(super) fn remember_deletion(mut cluster: Cluster, keyspace: &Keyspace, change: &mut Change) {
    if keyspace.etcd.is_none() || keyspace.is_staging() || levels::of_cluster(&cluster).0 < KEYSPACE_SWAP {
        return;
    }
    let names = &mut cluster.deleted_etcd_keyspaces;
    names.retain(|name| *name != keyspace.name);
    names.push(keyspace.name.clone());
    names.drain(..names.len().saturating_sub(DELETED_NAMES_MAX));
    change.put(Record::Cluster(cluster));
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
        (keyspace.is_staging() && request.is_restoring == Some(false), "is_restoring", STAYS_CLOSED),
    ])?;
    let is_outdated = request.etcd_generation.is_some_and(|seen| seen != etcd.generation);
    if is_outdated && (etcd.is_restoring || request.is_restoring != Some(false)) {
        let name = &keyspace.name;
        return Err(refused(format!("another import or restore has filled and opened keyspace {name:?} meanwhile")));
    }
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
    let is_opened = request.is_restoring == Some(false) && !is_outdated;
    if is_opened || (is_closed_by_link(before) && !is_closed_by_link(keyspace)) {
        raise_generation(&mut etcd, now_ms);
    }
    keyspace.etcd = Some(etcd);
    Ok(())
}

/// The generation is a time rather than a count, because a recovered catalog may have lost one.
pub(super) fn raise_generation(etcd: &mut EtcdKeyspace, now_ms: u64) {
    etcd.generation = now_ms.max(etcd.generation.saturating_add(1));
}

fn role(keyspace: &Keyspace) -> LinkRole {
    keyspace.link.as_ref().map_or(LinkRole::Unspecified, KeyspaceLink::role)
}

pub(super) fn is_closed_by_link(keyspace: &Keyspace) -> bool {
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
    use super::*;

    fn keyspace(role: LinkRole) -> Keyspace {
        Keyspace {
            retention_seconds: 60,
            split: SplitMode::Off.into(),
            link: (role != LinkRole::Unspecified).then(|| KeyspaceLink { role: role.into(), ..Default::default() }),
            etcd: Some(EtcdKeyspace { generation: 50, is_restoring: false, ..Default::default() }),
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
    fn a_deleted_name_starts_raised_even_after_the_catalog_has_forgotten_it() {
        let cluster = Cluster { feature_level: KEYSPACE_SWAP, ..Cluster::default() };
        let mut records = Records { cluster: Some(cluster), ..Records::default() };
        let mut delete = |name: &str| {
            let mut change = Change::default();
            let deleted = Keyspace { name: name.to_owned(), ..keyspace(LinkRole::Unspecified) };
            remember_deletion(records.cluster.clone().unwrap(), &deleted, &mut change);
            records = change.applied_to(&records, Default::default());
            records.cluster.clone().unwrap()
        };
        let generation = |cluster: &Cluster, name: &str, is_first_use| {
            let request = CreateKeyspaceRequest { name: name.into(), etcd: true, is_first_use, ..Default::default() };
            initial_state(cluster, &request, 90).ok().map(|state| state.unwrap().generation)
        };
        let mut cluster = delete("old");
        assert_eq!(generation(&cluster, "new", true), Some(0));
        assert_eq!([true, false].map(|is_first_use| generation(&cluster, "old", is_first_use)), [None, Some(90)]);
        for number in 0..DELETED_NAMES_MAX {
            cluster = delete(&number.to_string());
        }
        assert_eq!(cluster.deleted_etcd_keyspaces.len(), DELETED_NAMES_MAX);
        assert_eq!(generation(&cluster, "old", true), Some(90));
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
        let etcd = Some(EtcdKeyspace { generation: 0, is_restoring: true, ..Default::default() });
        let restoring = Keyspace { etcd, ..keyspace(LinkRole::Unspecified) };
        let error = update(&mut Keyspace { etcd, ..standby }, &restoring, &Default::default(), 7).unwrap_err();
        assert!(error.to_string().contains("unfinished restore"), "{error}");
    }

    #[test]
    fn a_request_of_an_earlier_generation_neither_closes_nor_opens_a_keyspace() {
        let set = |was_restoring, is_restoring, seen| {
            let etcd = Some(EtcdKeyspace { generation: 50, is_restoring: was_restoring, ..Default::default() });
            let before = Keyspace { etcd, ..keyspace(LinkRole::Unspecified) };
            let mut after = before.clone();
            let request = UpdateKeyspaceRequest {
                is_restoring: Some(is_restoring),
                etcd_generation: Some(seen),
                ..Default::default()
            };
            update(&mut after, &before, &request, 90).ok()?;
            after.etcd.map(|etcd| (etcd.is_restoring, etcd.generation))
        };
        assert_eq!([set(false, true, 50), set(true, false, 50)], [Some((true, 50)), Some((false, 90))]);
        assert_eq!([set(false, true, 49), set(true, true, 49), set(true, false, 49)], [None; 3]);
        assert_eq!(set(false, false, 49), Some((false, 50)), "a repeated request succeeds without an effect");
    }

    #[test]
    fn the_end_of_a_restore_starts_a_generation_even_if_the_clock_went_back() {
        let set = |is_restoring| updated(LinkRole::Unspecified, LinkRole::Unspecified, Some(is_restoring), 7);
        assert_eq!(set(true), EtcdKeyspace { generation: 50, is_restoring: true, ..Default::default() });
        assert_eq!(set(false), EtcdKeyspace { generation: 51, is_restoring: false, ..Default::default() });
    }
}
