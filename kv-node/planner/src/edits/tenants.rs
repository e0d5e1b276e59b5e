//! Catalog edits for tenants, which own keyspaces and have quotas and optional encryption keys.
//!
//! Backups name a tenant's keys by the tenant's name. So the record of a deleted encrypted tenant remains, marked as
//! deleted, and the next encrypted tenant of that name takes it over.
//!
//! Invariants: only [`erase`] leads to the destruction of keys; at most one record of each name is encrypted.

use kv_node_base::refusals::refused;
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, RecordKey, Records};
use kv_proto::errors::ServiceError;
use kv_proto::levels::KEPT_TENANT_KEYS;
use kv_proto::pb::access::v1::{RecordTenantKeyUseRequest, SaveTenantRequest, Tenant};
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceState};

use super::levels;
use super::named_records::{check_name, exists, missing, next_id, ready};

/// Maximum number of tenants, including deleted ones: every node indexes them by keyspace.
const TENANTS_MAX: usize = 10_000;

/// Refusal for a tenant whose encryption keys were destroyed, which made its data unreadable.
const ERASED: &str = "the tenant was erased";

/// Creates or updates a tenant.
pub fn save(records: &Records, request: &SaveTenantRequest) -> Result<(Change, Tenant), ServiceError> {
    let mut cluster = ready(records)?;
    let mut change = Change::default();
    let known = by_name(records, &request.name).ok();
    let mut tenant = match known {
        Some(_) if request.create => return Err(exists("tenant", &request.name)),
        Some(tenant) if tenant.is_erased => return Err(refused(ERASED)),
        Some(_) if request.sealed => {
            return Err(refused("encryption can only be enabled when a tenant is created: create a new tenant"));
        }
        Some(tenant) => tenant.clone(),
        None if !request.create => return Err(missing("tenant", &request.name)),
        None => {
            check_name(&request.name)?;
            let deleted = deleted_by_name(records, &request.name).filter(|_| request.sealed);
            if deleted.is_none() && records.tenants.len() >= TENANTS_MAX {
                let why = format!(
                    "the cluster has the maximum of {TENANTS_MAX} tenants, counting deleted ones whose keys it keeps: \
                     delete one, and if it is encrypted, erase it first"
                );
                return Err(refused(why));
            }
            let new = Tenant { name: request.name.clone(), is_sealed: request.sealed, ..Tenant::default() };
            let tenant = match deleted.cloned() {
                Some(Tenant { is_erased: false, tenant_id, key_ids, is_backed_up, is_exported, .. }) => {
                    Tenant { tenant_id, key_ids, is_backed_up, is_exported, ..new }
                }
                Some(erased) => {
                    change.delete(RecordKey::Tenant(erased.tenant_id));
                    Tenant { tenant_id: next_id(&mut cluster), ..new }
                }
                None => Tenant { tenant_id: next_id(&mut cluster), ..new },
            };
            // Also without a new id, so that two creations of one name conflict.
            change.put(Record::Cluster(cluster));
            tenant
        }
    };
    tenant.operations_per_second = request.operations_per_second.unwrap_or(tenant.operations_per_second);
    tenant.bytes = request.bytes.unwrap_or(tenant.bytes);
    tenant.connections = request.connections.unwrap_or(tenant.connections);
    if known != Some(&tenant) {
        change.put(Record::Tenant(tenant.clone()));
    }
    Ok((change, tenant))
}

/// Registers an encryption key that every node has stored. It becomes the tenant's active key, unless it is only for
/// decrypting existing values.
pub fn add_key(
    records: &Records,
    tenant_id: u64,
    key_id: u32,
    only_opens: bool,
) -> Result<(Change, Tenant), ServiceError> {
    ready(records)?;
    let found = records.tenants.get(&tenant_id).filter(|tenant| tenant.is_sealed && !tenant.is_erased);
    // The kind of the missing object is part of the error's metadata, which clients may match on.
    let mut tenant = found.ok_or_else(|| missing("sealed tenant", &tenant_id.to_string()))?.clone();
    let mut change = Change::default();
    if !tenant.key_ids.contains(&key_id) {
        tenant.key_ids.insert(if only_opens { 0 } else { tenant.key_ids.len() }, key_id);
        tenant.is_exported &= only_opens;
        change.put(Record::Tenant(tenant.clone()));
    }
    Ok((change, tenant))
}

/// Records that a tenant's keys encrypt a backup, or were exported. An export counts only if it has the current key.
pub fn record_key_use(records: &Records, request: &RecordTenantKeyUseRequest) -> Result<Change, ServiceError> {
    let (level, _) = levels::of_cluster(&ready(records)?);
    let mut change = Change::default();
    if let Some(known) = records.tenants.get(&request.tenant_id).filter(|_| level >= KEPT_TENANT_KEYS) {
        let mut tenant = known.clone();
        tenant.is_backed_up |= request.is_backed_up;
        tenant.is_exported |= tenant.key_ids.last() == Some(&request.exported_key_id);
        if tenant != *known {
            change.put(Record::Tenant(tenant));
        }
    }
    Ok(change)
}

/// Marks an encrypted tenant as erased, also a deleted one. Every node then stops using its keys and destroys them
/// (crypto-shredding).
pub fn erase(records: &Records, name: &str) -> Result<(Change, Tenant), ServiceError> {
    ready(records)?;
    let deleted = deleted_by_name(records, name);
    let mut tenant = by_name(records, name).or_else(|missing| deleted.ok_or(missing))?.clone();
    if !tenant.is_sealed {
        let mut why = "the tenant is not encrypted, so there is no key to destroy: delete its keyspaces and their \
             backups instead"
            .to_owned();
        if deleted.is_some_and(Tenant::has_keys) {
            why.push_str(". The kept keys of an earlier tenant of this name can be erased once this one is deleted");
        }
        return Err(refused(why));
    }
    let mut change = Change::default();
    if !tenant.is_erased {
        tenant.is_erased = true;
        change.put(Record::Tenant(tenant.clone()));
    }
    Ok((change, tenant))
}

/// Deletes a tenant that has no keyspaces, or the record of a deleted tenant that was erased. Returns whether the
/// tenant's keys are kept.
pub fn delete(records: &Records, name: &str) -> Result<(Change, bool), ServiceError> {
    let (level, _) = levels::of_cluster(&ready(records)?);
    let erased = deleted_by_name(records, name).filter(|tenant| tenant.is_erased);
    let tenant = by_name(records, name).or_else(|missing| erased.ok_or(missing))?;
    check_keys_can_be_kept(tenant, level)?;
    let own: Vec<&Keyspace> =
        records.keyspaces.values().filter(|keyspace| keyspace.tenant_id == tenant.tenant_id).collect();
    if !own.is_empty() {
        let remedy = if own.iter().all(|keyspace| keyspace.state() == KeyspaceState::Deleting) {
            "wait until their deletion has finished (`kvctl doctor` shows what it waits for)"
        } else {
            "delete them first"
        };
        let names: Vec<&str> = own.iter().map(|keyspace| keyspace.name.as_str()).collect();
        return Err(refused(format!("the tenant still has keyspaces: {}; {remedy}", names.join(", "))));
    }
    let mut change = Change::default();
    if tenant.has_keys() {
        change.put(Record::Tenant(Tenant { is_deleted: true, ..tenant.clone() }));
    } else {
        change.delete(RecordKey::Tenant(tenant.tenant_id));
    }
    Ok((change, tenant.has_keys()))
}

/// Removes a keyspace from its tenant, if an earlier release has let that tenant be deleted.
pub(super) fn detach(records: &Records, keyspace: &mut Keyspace, change: &mut Change) -> Result<(), ServiceError> {
    if let Some(tenant) = records.tenants.get(&keyspace.tenant_id).filter(|tenant| !tenant.is_deleted) {
        let remedy = "copy its keys into a keyspace without a tenant instead";
        return Err(refused(format!("keyspace {:?} belongs to tenant {:?}: {remedy}", keyspace.name, tenant.name)));
    }
    change.watch(RecordKey::Tenant(keyspace.tenant_id));
    keyspace.tenant_id = 0;
    Ok(())
}

/// Refuses to delete a tenant while nodes of an earlier build could destroy its keys.
pub fn check_keys_can_be_kept(tenant: &Tenant, level: u32) -> Result<(), ServiceError> {
    if tenant.has_keys() && level < KEPT_TENANT_KEYS {
        let why = format!(
            "at feature level {level}, deleting the tenant would destroy its encryption keys and make its backups \
             unreadable: run `kvctl upgrade finish` first, or `kvctl tenant erase` if you mean to destroy them"
        );
        return Err(refused(why));
    }
    Ok(())
}

/// Looks up a tenant that is not deleted.
pub fn by_name<'a>(records: &'a Records, name: &str) -> Result<&'a Tenant, ServiceError> {
    let found = records.tenants.values().find(|tenant| tenant.name == name && !tenant.is_deleted);
    found.ok_or_else(|| missing("tenant", name))
}

fn deleted_by_name<'a>(records: &'a Records, name: &str) -> Option<&'a Tenant> {
    records.tenants.values().find(|tenant| tenant.name == name && tenant.is_deleted)
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::Cluster;
    use kv_proto::timestamp::Timestamp;

    use super::*;

    fn create(records: &Records) -> (Records, Tenant) {
        let request = SaveTenantRequest { name: "acme".into(), create: true, sealed: true, ..Default::default() };
        let (change, tenant) = save(records, &request).unwrap();
        (change.applied_to(records, Timestamp(records.version + 1)), tenant)
    }

    fn with_keys(key_ids: &[u32]) -> (Records, Tenant) {
        let cluster = Cluster { feature_level: KEPT_TENANT_KEYS, ..Cluster::default() };
        let mut state = create(&Records { cluster: Some(cluster), ..Records::default() });
        for key_id in key_ids {
            let (change, tenant) = add_key(&state.0, state.1.tenant_id, *key_id, false).unwrap();
            state = (change.applied_to(&state.0, Timestamp(state.0.version + 1)), tenant);
        }
        state
    }

    #[test]
    fn a_recreated_tenant_takes_over_all_keys_of_the_deleted_one() {
        let (records, original) = with_keys(&[5, 2]);
        let (change, keeps_keys) = delete(&records, "acme").unwrap();
        assert!(keeps_keys);
        let (records, recreated) = create(&change.applied_to(&records, Timestamp(records.version + 1)));
        assert_eq!((recreated.tenant_id, recreated.key_ids), (original.tenant_id, vec![5, 2]));
        assert_eq!(records.tenants.len(), 1);
    }

    #[test]
    fn an_imported_key_does_not_become_the_active_key() {
        let (records, tenant) = with_keys(&[5, 2]);
        let (_, imported) = add_key(&records, tenant.tenant_id, 9, true).unwrap();
        assert_eq!(imported.key_ids, [9, 5, 2]);
    }
}
