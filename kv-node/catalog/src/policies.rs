//! Index of the per-keyspace policies that apply to every request: owning tenant, audit level and maximum TTL.

use std::collections::BTreeMap;
use std::sync::Arc;

use kv_proto::limits::TTL_MS_MAX;
use kv_proto::pb::access::v1::{AuditLevel, Tenant};
use kv_proto::pb::admin::v1::Keyspace;

/// The policy of one keyspace.
#[derive(Clone, Debug, PartialEq)]
pub struct Policy {
    /// The keyspace's name.
    pub keyspace: String,
    /// The tenant that owns the keyspace.
    pub tenant: Option<Arc<Tenant>>,
    /// Whether the keyspace names a tenant that the catalog lacks, so that its quotas and its encryption are unknown.
    pub lacks_tenant: bool,
    /// Which reads and writes go to the audit log.
    pub audit: AuditLevel,
    /// Milliseconds after which keys expire at the latest. It becomes the TTL of writes, so it is a valid TTL.
    pub max_age: Option<u64>,
}

impl Policy {
    /// Returns whether the audit log records a write, or else a read.
    #[must_use]
    #[inline]
    pub fn audits(&self, is_write: bool) -> bool {
        match self.audit {
            AuditLevel::Unspecified | AuditLevel::Off => false,
            AuditLevel::Writes => is_write,
            AuditLevel::All => true,
        }
    }
}

/// The policies of all keyspaces that have one, and all tenants except deleted ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Policies {
    by_keyspace: BTreeMap<u32, Policy>,
    tenants: BTreeMap<u64, Arc<Tenant>>,
}

impl Policies {
    /// Builds the index from catalog records.
    #[must_use]
    pub fn new(keyspaces: &[Keyspace], tenants: &[Tenant]) -> Self {
        let tenants = tenants.iter().filter(|tenant| !tenant.is_deleted);
        let tenants: BTreeMap<u64, Arc<Tenant>> =
            tenants.map(|tenant| (tenant.tenant_id, Arc::new(tenant.clone()))).collect();
        let policy = |keyspace: &Keyspace| {
            let policy = Policy {
                keyspace: keyspace.name.clone(),
                tenant: tenants.get(&keyspace.tenant_id).cloned(),
                lacks_tenant: keyspace.tenant_id != 0 && !tenants.contains_key(&keyspace.tenant_id),
                audit: keyspace.audit(),
                max_age: (keyspace.max_age_seconds > 0)
                    .then(|| keyspace.max_age_seconds.saturating_mul(1000).min(TTL_MS_MAX)),
            };
            let records = !matches!(policy.audit, AuditLevel::Unspecified | AuditLevel::Off);
            let is_one = keyspace.tenant_id != 0 || records || policy.max_age.is_some();
            is_one.then_some((keyspace.keyspace_id, policy))
        };
        Self { by_keyspace: keyspaces.iter().filter_map(policy).collect(), tenants }
    }

    /// Whether any keyspace has a policy.
    #[must_use]
    #[inline]
    pub fn is_any(&self) -> bool {
        !self.by_keyspace.is_empty()
    }

    /// Returns a keyspace's policy.
    #[must_use]
    #[inline]
    pub fn of(&self, keyspace: u32) -> Option<&Policy> {
        self.by_keyspace.get(&keyspace)
    }

    /// Returns a keyspace's policy if it audits reads.
    #[must_use]
    pub fn auditing_reads(&self, keyspace: u32) -> Option<&Policy> {
        self.by_keyspace.get(&keyspace).filter(|policy| policy.audits(false))
    }

    /// All tenants except deleted ones.
    pub fn tenants(&self) -> impl Iterator<Item = &Arc<Tenant>> {
        self.tenants.values()
    }

    /// Looks up a tenant by id.
    #[must_use]
    #[inline]
    pub fn tenant(&self, id: u64) -> Option<&Arc<Tenant>> {
        self.tenants.get(&id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_whose_tenant_is_gone_has_an_unknown_policy_instead_of_none() {
        let keyspaces =
            [0, 1, 2, 3].map(|id| Keyspace { keyspace_id: id, tenant_id: id.into(), ..Keyspace::default() });
        let tenant = |tenant_id, is_deleted| Tenant { tenant_id, is_deleted, ..Tenant::default() };
        let policies = Policies::new(&keyspaces, &[tenant(1, false), tenant(2, true)]);
        let lacks_tenant = [0, 1, 2, 3].map(|id| policies.of(id).map(|policy| policy.lacks_tenant));
        assert_eq!(lacks_tenant, [None, Some(false), Some(true), Some(true)]);
    }
}
