//! The state of a tenant's encryption keys, and the requests that reproduce a tenant.

use crate::pb::access::v1::{SaveTenantRequest, Tenant};

impl Tenant {
    /// Returns whether the tenant has encryption keys that were not erased.
    #[must_use]
    pub fn has_keys(&self) -> bool {
        !self.key_ids.is_empty() && !self.is_erased
    }

    /// Returns the request that creates a tenant with the same name, quotas and encryption.
    #[must_use]
    pub fn create_request(&self) -> SaveTenantRequest {
        SaveTenantRequest { create: true, sealed: self.is_sealed, ..self.update_request() }
    }

    /// Returns the request that gives the existing tenant of this name the same quotas.
    #[must_use]
    pub fn update_request(&self) -> SaveTenantRequest {
        SaveTenantRequest {
            name: self.name.clone(),
            create: false,
            operations_per_second: Some(self.operations_per_second),
            bytes: Some(self.bytes),
            connections: Some(self.connections),
            sealed: false,
        }
    }
}
