//! Catalog edits for tenants, which own keyspaces and have quotas and optional encryption keys.

use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::{SaveTenantRequest, Tenant};

use super::access::{check_name, exists, missing, next_id, ready};
use super::refused;
use crate::catalog::change::Change;
use crate::catalog::records::{Record, RecordKey, Records};

/// Maximum number of tenants: every node indexes them by keyspace.
const TENANTS_MAX: usize = 10_000;

/// Refusal for a tenant whose encryption keys were destroyed, which made its data unreadable.
const ERASED: &str = "the tenant was erased";

/// Creates or updates a tenant.
pub fn save(records: &Records, request: &SaveTenantRequest) -> Result<(Change, Tenant), ServiceError> {
    let mut cluster = ready(records)?;
    let mut change = Change::default();
    let known = records.tenants.values().find(|tenant| tenant.name == request.name);
    let mut tenant = match known {
        Some(_) if request.create => return Err(exists("tenant", &request.name)),
        Some(tenant) if tenant.is_erased => return Err(refused(ERASED, "")),
        Some(_) if request.sealed => {
            return Err(refused("encryption can only be enabled when a tenant is created: create a new tenant", ""));
        }
        Some(tenant) => tenant.clone(),
        None if !request.create => return Err(missing("tenant", &request.name)),
        None => {
            check_name(&request.name)?;
            if records.tenants.len() >= TENANTS_MAX {
                return Err(refused(format!("the cluster has the maximum of {TENANTS_MAX} tenants: delete one"), ""));
            }
            let tenant = Tenant {
                name: request.name.clone(),
                tenant_id: next_id(&mut cluster),
                is_sealed: request.sealed,
                ..Tenant::default()
            };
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
    (key_id, only_opens): (u32, bool),
) -> Result<(Change, Tenant), ServiceError> {
    ready(records)?;
    let found = records.tenants.get(&tenant_id).filter(|tenant| tenant.is_sealed && !tenant.is_erased);
    // The kind of the missing object is part of the error's metadata, which clients may match on.
    let mut tenant = found.ok_or_else(|| missing("sealed tenant", &tenant_id.to_string()))?.clone();
    let mut change = Change::default();
    if !tenant.key_ids.contains(&key_id) {
        tenant.key_ids.insert(if only_opens { 0 } else { tenant.key_ids.len() }, key_id);
        change.put(Record::Tenant(tenant.clone()));
    }
    Ok((change, tenant))
}

/// Marks an encrypted tenant as erased. Every node then stops using its keys and destroys them (crypto-shredding).
pub fn erase(records: &Records, name: &str) -> Result<(Change, Tenant), ServiceError> {
    ready(records)?;
    let mut tenant = by_name(records, name)?.clone();
    if !tenant.is_sealed {
        let why = "the tenant is not encrypted, so there is no key to destroy: delete its keyspaces and their \
             backups instead";
        return Err(refused(why, ""));
    }
    let mut change = Change::default();
    if !tenant.is_erased {
        tenant.is_erased = true;
        change.put(Record::Tenant(tenant.clone()));
    }
    Ok((change, tenant))
}

/// Deletes a tenant that has no keyspaces.
pub fn delete(records: &Records, name: &str) -> Result<Change, ServiceError> {
    ready(records)?;
    let tenant = by_name(records, name)?;
    let own: Vec<&str> = records
        .keyspaces
        .values()
        .filter(|keyspace| keyspace.tenant_id == tenant.tenant_id)
        .map(|keyspace| keyspace.name.as_str())
        .collect();
    if !own.is_empty() {
        return Err(refused(format!("the tenant still has keyspaces: {}; delete them first", own.join(", ")), ""));
    }
    let mut change = Change::default();
    change.delete(RecordKey::Tenant(tenant.tenant_id));
    Ok(change)
}

/// Looks up a tenant by name.
pub fn by_name<'a>(records: &'a Records, name: &str) -> Result<&'a Tenant, ServiceError> {
    records.tenants.values().find(|tenant| tenant.name == name).ok_or_else(|| missing("tenant", name))
}
