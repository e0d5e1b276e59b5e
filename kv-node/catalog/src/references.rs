//! Referential integrity: no change of the catalog leaves a reference without its target (ADR 0123).
//!
//! | record | refers to | if the target is deleted |
//! |---|---|---|
//! | keyspace | its tenant | the deletion is refused |
//! | shard | its keyspace | the deletion is refused |
//! | running action | its shards | the deletion is refused |
//! | staging keyspace | the keyspace that it replaces | its own deletion begins |
//! | role | the keyspaces of its grants | it loses those grants |
//! | user | its roles, and its tenant's record | it loses the role, or the tenant |
//!
//! A change is conditional on the records that it writes. A change that adds a reference therefore rewrites the target
//! unchanged, and so conflicts with a deletion that was planned without knowing of the reference.
//!
//! Invariant: a new target never inherits the references that an earlier release left to its name or id.
//!
//! Not here: nodes, whose records are never deleted; the keyspace names of backup schedules and of etcd users, which
//! are meant to outlast a keyspace; reporting the references that an earlier release left (kv-view, `doctor`).

use std::collections::BTreeSet;

use kv_proto::pb::admin::v1::{Keyspace, KeyspaceState};
use kv_proto::timestamp::Timestamp;

use super::access::ADMIN;
use super::change::Change;
use super::records::{Record, RecordKey, Records, runs};

/// Why a change would break a reference.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReferenceError {
    /// The change adds a reference to a missing target, or deletes a target that is in use.
    #[error("the change would leave {holder} without its {kind}")]
    MissingTarget {
        /// The record that has the reference.
        holder: String,
        /// The kind of the target.
        kind: &'static str,
    },
    /// The change brings back a target to which an earlier release left a reference.
    #[error("{holder} still refers to the deleted {kind}: `kvctl doctor` shows how to repair that first")]
    Inherited {
        /// The record that has the reference.
        holder: String,
        /// The kind of the target.
        kind: &'static str,
    },
}

/// The object that a reference names.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Target {
    /// A tenant that is not deleted.
    Tenant(u64),
    /// A tenant, or the record that a deleted tenant leaves for its keys. Its users wait for its restore.
    TenantRecord(u64),
    Role(String),
    Keyspace(u32),
    Shard(u64),
}

impl Target {
    fn kind(&self) -> &'static str {
        match self {
            Self::Tenant(_) | Self::TenantRecord(_) => "tenant",
            Self::Role(_) => "role",
            Self::Keyspace(_) => "keyspace",
            Self::Shard(_) => "shard",
        }
    }
}

/// Returns the change together with the writes that keep all references intact, also against concurrent changes.
pub fn enforce(base: &Records, change: &Change) -> Result<Change, ReferenceError> {
    let replaced: Vec<Record> = change.writes().filter_map(|(key, _)| base.get(key)).collect();
    let written = || change.writes().filter_map(|(_, record)| record);
    let targets_before: BTreeSet<Target> = replaced.iter().flat_map(targets).collect();
    let targets_after: BTreeSet<Target> = written().flat_map(targets).collect();
    // A reference that only passes to another record, as in a split, is not new: the deletion of its target must write
    // the previous holder too.
    let held_before: BTreeSet<Target> = replaced.iter().flat_map(references).collect();
    let added: BTreeSet<Target> = written().flat_map(references).filter(|to| !held_before.contains(to)).collect();
    let mut enforced = change.clone();
    if added.is_empty() && targets_before == targets_after {
        return Ok(enforced);
    }
    let after = change.applied_to(base, Timestamp(0));
    let records: Vec<Record> = after.commits.keys().filter_map(|key| after.get(*key)).collect();
    let existing: BTreeSet<Target> = records.iter().flat_map(targets).collect();
    for mut record in records {
        let key = record.key();
        let mut is_written = targets(&record).iter().any(|target| added.contains(target));
        for target in references(&record) {
            let is_deleted = targets_before.contains(&target) && !targets_after.contains(&target);
            let is_created = targets_after.contains(&target) && !targets_before.contains(&target);
            let was_held = || base.get(key).is_some_and(|before| references(&before).contains(&target));
            let kind = target.kind();
            if is_deleted || (is_created && was_held()) {
                if !release(&mut record, &target) {
                    let holder = describe(&record);
                    return Err(if is_deleted {
                        ReferenceError::MissingTarget { holder, kind }
                    } else {
                        ReferenceError::Inherited { holder, kind }
                    });
                }
                is_written = true;
            } else if added.contains(&target) && !existing.contains(&target) {
                return Err(ReferenceError::MissingTarget { holder: describe(&record), kind });
            }
        }
        if is_written {
            enforced.put(record);
        }
    }
    Ok(enforced)
}

/// Returns the names under which other records refer to a record.
fn targets(record: &Record) -> Vec<Target> {
    match record {
        Record::Tenant(tenant) if tenant.is_deleted => vec![Target::TenantRecord(tenant.tenant_id)],
        Record::Tenant(tenant) => vec![Target::TenantRecord(tenant.tenant_id), Target::Tenant(tenant.tenant_id)],
        Record::Role(role) => vec![Target::Role(role.name.clone())],
        Record::Keyspace(keyspace) => vec![Target::Keyspace(keyspace.keyspace_id)],
        Record::Shard(shard) => vec![Target::Shard(shard.shard_id)],
        Record::Cluster(_) | Record::Node(_) | Record::Action(_) | Record::User(_) | Record::BackupSchedule(_) => {
            Vec::new()
        }
    }
}

/// Returns the objects that a record refers to.
fn references(record: &Record) -> BTreeSet<Target> {
    let mut found = BTreeSet::new();
    match record {
        Record::Keyspace(keyspace) => {
            found.insert(Target::Tenant(keyspace.tenant_id));
            let etcd = keyspace.etcd.filter(|_| keyspace.state() != KeyspaceState::Deleting);
            found.extend(etcd.map(|etcd| Target::Keyspace(etcd.replaces_keyspace_id)));
        }
        Record::Shard(shard) => found.extend([Target::Keyspace(shard.keyspace_id)]),
        Record::Action(action) if runs(action) => {
            found.extend([action.shard_id, action.merged_shard_id].map(Target::Shard));
        }
        Record::Role(role) => found.extend(role.grants.iter().map(|grant| Target::Keyspace(grant.keyspace_id))),
        Record::User(user) => {
            found.insert(Target::TenantRecord(user.tenant_id));
            found.extend(user.roles.iter().filter(|name| *name != ADMIN).cloned().map(Target::Role));
        }
        Record::Action(_) | Record::Cluster(_) | Record::Node(_) | Record::Tenant(_) | Record::BackupSchedule(_) => {}
    }
    // The id 0 stands for "none" or "all".
    for unset in [Target::Tenant(0), Target::TenantRecord(0), Target::Keyspace(0), Target::Shard(0)] {
        found.remove(&unset);
    }
    found
}

/// Removes a reference from a record. Returns false if the record cannot exist without it.
fn release(record: &mut Record, target: &Target) -> bool {
    match (record, target) {
        (Record::User(user), Target::Role(name)) => user.roles.retain(|role| role != name),
        (Record::User(user), Target::TenantRecord(_)) => user.tenant_id = 0,
        (Record::Role(role), Target::Keyspace(id)) => role.grants.retain(|grant| grant.keyspace_id != *id),
        (Record::Keyspace(staging), Target::Keyspace(_)) => {
            staging.set_state(KeyspaceState::Deleting);
            staging.epoch += 1;
        }
        _ => return false,
    }
    true
}

fn describe(record: &Record) -> String {
    match (record, record.key()) {
        (Record::Keyspace(Keyspace { name, .. }), _) => format!("keyspace {name:?}"),
        (Record::User(user), _) => format!("user {:?}", user.name),
        (Record::Role(role), _) => format!("role {:?}", role.name),
        (_, RecordKey::Shard(id)) => format!("shard {id}"),
        (_, RecordKey::Action(id)) => format!("action {id}"),
        (_, key) => format!("{key:?}"),
    }
}
