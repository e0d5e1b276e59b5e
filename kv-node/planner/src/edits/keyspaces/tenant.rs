//! Adds an existing keyspace to a tenant.
//!
//! Invariants: the tenant is not encrypted, because its keys could not read the keyspace's plaintext values; a keyspace
//! never passes from one tenant to another.
//!
//! Not here: the tenant of a new keyspace (`create`); removing a keyspace from a deleted tenant (`edits::tenants`).

use kv_node_base::refusals::refused;
use kv_node_catalog::records::Records;
use kv_node_catalog::view::CatalogView;
use kv_proto::errors::ServiceError;
use kv_proto::levels::ADDED_TENANTS;
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceState};

use crate::edits::{check_level, require_level, tenants};

const FEATURE: &str = "changes of a keyspace's tenant";

/// Checks the feature level on the node that receives an update. The catalog's leader may run an earlier release, which
/// would ignore the tenant.
pub fn check_added_tenant(view: &CatalogView, requested: Option<&str>) -> Result<(), ServiceError> {
    // A node that has no catalog yet does not know the feature level.
    if requested.is_some() && view.members().next().is_some() {
        check_level(view.feature_levels().0, ADDED_TENANTS, FEATURE)?;
    }
    Ok(())
}

/// Gives `keyspace` the tenant of this name. Changes nothing if the keyspace already belongs to that tenant.
pub(super) fn add(records: &Records, tenant_name: &str, keyspace: &mut Keyspace) -> Result<(), ServiceError> {
    require_level(records, ADDED_TENANTS, FEATURE)?;
    if tenant_name.is_empty() {
        return Err(ServiceError::invalid("tenant", "must name a tenant: a keyspace cannot leave its tenant"));
    }
    let tenant = tenants::by_name(records, tenant_name)?;
    if keyspace.tenant_id == tenant.tenant_id {
        return Ok(());
    }
    let name = &keyspace.name;
    if keyspace.state() == KeyspaceState::Deleting {
        return Err(refused(format!("keyspace {name:?} is being deleted, so it cannot get a tenant")));
    }
    if keyspace.is_staging() {
        return Err(refused(format!(
            "keyspace {name:?} will replace another keyspace, and then takes that one's tenant"
        )));
    }
    let copy = format!("create a keyspace of tenant {tenant_name:?}, and copy the keys there");
    if tenant.is_sealed {
        return Err(refused(format!(
            "tenant {tenant_name:?} is encrypted, and its keys cannot read the existing values of keyspace {name:?}: {copy}"
        )));
    }
    if keyspace.tenant_id != 0 {
        let why = match records.tenants.get(&keyspace.tenant_id).filter(|current| !current.is_deleted) {
            Some(current) => format!("already belongs to tenant {:?}: {copy}", current.name),
            None => format!("belongs to a deleted tenant: run `kvctl keyspace update {name} --detach-tenant` first"),
        };
        return Err(refused(format!("keyspace {name:?} {why}")));
    }
    keyspace.tenant_id = tenant.tenant_id;
    Ok(())
}
