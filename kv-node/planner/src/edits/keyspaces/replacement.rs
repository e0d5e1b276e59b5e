//! Replaces an etcd keyspace with the staging keyspace that a restore has filled (ADR 0103).
//!
//! Nodes learn of an edit at different times, so the old keyspace is paused before the swap. Otherwise a client could
//! read the new keyspace on one node, and then the old one on another. The pause ends by itself if no swap follows.
//! A node may miss both edits, so the new keyspace starts paused too, until the controller has frozen the old shard.
//!
//! Invariants: a staging keyspace refuses etcd clients; one edit moves the name, tenant, settings and grants.
//!
//! Not here: filling the staging keyspace (kv-backup). Users and backup schedules refer to keyspaces by name.

use kv_node_base::refusals::refused;
use kv_node_catalog::change::Change;
use kv_node_catalog::lineage;
use kv_node_catalog::records::{Record, RecordKey, Records};
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{EtcdKeyspace, Keyspace, KeyspaceState, UpdateKeyspaceRequest};
use kv_proto::staging::PAUSE_TIMEOUT_MS;

use super::etcd::is_closed_by_link;

/// Makes a new keyspace the staging keyspace of another one.
pub(super) fn stage(
    records: &Records,
    replaced_id: u32,
    staging: &mut Keyspace,
    change: &mut Change,
) -> Result<(), ServiceError> {
    let replaced = records.keyspaces.get(&replaced_id).filter(|replaced| {
        replaced.etcd.is_some() && !replaced.is_staging() && replaced.state() != KeyspaceState::Deleting
    });
    let (Some(replaced), Some(etcd)) = (replaced, &mut staging.etcd) else {
        return Err(ServiceError::invalid("replaces_keyspace_id", "must name an etcd keyspace, and requires `etcd`"));
    };
    check_link(replaced)?;
    etcd.is_restoring = true;
    etcd.replaces_keyspace_id = replaced_id;
    etcd.original_keyspace_id = replaced.store_id();
    staging.leader_zones.clone_from(&replaced.leader_zones);
    staging.fast_failover = replaced.fast_failover;
    change.watch(RecordKey::Keyspace(replaced_id));
    Ok(())
}

/// Takes the step that a request names. Returns the keyspace that has the name afterwards.
pub(super) fn advance(
    records: &Records,
    current: &Keyspace,
    staging_id: u32,
    request: &UpdateKeyspaceRequest,
    now_ms: u64,
) -> Result<(Change, Keyspace), ServiceError> {
    let name = &current.name;
    let unchanged = UpdateKeyspaceRequest { name: name.clone(), ..Default::default() };
    let is_pause = *request == UpdateKeyspaceRequest { pause_for_keyspace_id: Some(staging_id), ..unchanged.clone() };
    if !is_pause && *request != (UpdateKeyspaceRequest { replace_with_keyspace_id: Some(staging_id), ..unchanged }) {
        return Err(refused("a step of a replacement excludes other changes: send them in separate requests"));
    }
    let mut change = Change::default();
    if current.keyspace_id == staging_id {
        return Ok((change, current.clone()));
    }
    let staging = staging_keyspaces(records, current.keyspace_id).find(|staging| staging.keyspace_id == staging_id);
    let (Some(staging), Some(etcd)) = (staging, current.etcd) else {
        return Err(refused(format!("keyspace {name:?} has no staging keyspace {staging_id}: repeat the restore")));
    };
    check_link(current)?;
    let named = if is_pause {
        let etcd = EtcdKeyspace { paused_until_ms: now_ms + PAUSE_TIMEOUT_MS, ..etcd };
        Keyspace { etcd: Some(etcd), epoch: current.epoch + 1, ..current.clone() }
    } else if now_ms < etcd.paused_until_ms {
        change.put(Record::Keyspace(Keyspace { name: staging.name.clone(), ..deleting(current) }));
        move_grants(records, current.keyspace_id, staging_id, &mut change);
        successor(current, staging, now_ms)
    } else {
        return Err(refused(format!("keyspace {name:?} is not paused for its replacement: pause it first")));
    };
    change.put(Record::Keyspace(named.clone()));
    Ok((change, named))
}

/// Returns the staging keyspaces of a keyspace, except deleted ones.
pub(super) fn staging_keyspaces(records: &Records, replaced_id: u32) -> impl Iterator<Item = &Keyspace> {
    records.keyspaces.values().filter(move |keyspace| {
        keyspace.etcd.is_some_and(|etcd| etcd.replaces_keyspace_id == replaced_id)
            && keyspace.state() != KeyspaceState::Deleting
    })
}

/// Returns a keyspace's record at the start of its deletion.
pub(super) fn deleting(keyspace: &Keyspace) -> Keyspace {
    Keyspace { state: KeyspaceState::Deleting.into(), epoch: keyspace.epoch + 1, ..keyspace.clone() }
}

fn check_link(replaced: &Keyspace) -> Result<(), ServiceError> {
    if is_closed_by_link(replaced) {
        let remedy = "restore it in the primary cluster, or run `kvctl replicate promote` first";
        return Err(refused(format!("keyspace {:?} is a standby or was handed over: {remedy}", replaced.name)));
    }
    Ok(())
}

/// Returns the record of a staging keyspace after the swap.
fn successor(replaced: &Keyspace, staging: &Keyspace, now_ms: u64) -> Keyspace {
    let etcd = EtcdKeyspace {
        generation: now_ms.max(staging.etcd.unwrap_or_default().generation.saturating_add(1)),
        original_keyspace_id: replaced.store_id(),
        paused_until_ms: now_ms + PAUSE_TIMEOUT_MS,
        ..EtcdKeyspace::default()
    };
    let mut successor = Keyspace {
        name: replaced.name.clone(),
        tenant_id: replaced.tenant_id,
        audit: replaced.audit,
        fast_failover: replaced.fast_failover,
        leader_zones: replaced.leader_zones.clone(),
        retention_seconds: replaced.retention_seconds,
        first_retention_seconds: staging.first_retention_seconds.or(Some(staging.retention_seconds)),
        epoch: staging.epoch.max(replaced.epoch) + 1,
        etcd: Some(etcd),
        ..staging.clone()
    };
    // The old keyspace has issued watch positions since the staging keyspace was created.
    lineage::start_generation(&mut successor, now_ms);
    successor
}

/// Gives the staging keyspace exactly the grants of the replaced one.
fn move_grants(records: &Records, replaced_id: u32, staging_id: u32, change: &mut Change) {
    for before in records.roles.values() {
        let mut role = before.clone();
        role.grants.retain(|grant| grant.keyspace_id != staging_id);
        for grant in role.grants.iter_mut().filter(|grant| grant.keyspace_id == replaced_id) {
            grant.keyspace_id = staging_id;
        }
        if role != *before {
            change.put(Record::Role(role));
        }
    }
}
