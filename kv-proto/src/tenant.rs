//! The state of a tenant's encryption keys.

use crate::pb::access::v1::Tenant;

impl Tenant {
    /// Returns whether the tenant has encryption keys that were not erased.
    #[must_use]
    pub fn has_keys(&self) -> bool {
        !self.key_ids.is_empty() && !self.is_erased
    }
}
