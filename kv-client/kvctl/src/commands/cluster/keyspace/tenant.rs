//! `kvctl keyspace update --tenant`: fails where a node of an earlier release would silently ignore the tenant.

use kv_proto::levels::ADDED_TENANTS;
use kv_proto::pb::admin::v1::Keyspace;

use crate::context::Context;
use crate::io::exit::{Failure, upgrade_needed};

/// Returns the refusal for a cluster below the feature level.
pub(crate) fn unsupported() -> String {
    upgrade_needed("changes of a keyspace's tenant", ADDED_TENANTS)
}

/// Fails if the keyspace in a response lacks the tenant that the request has added.
pub(super) fn check_applied(adds_tenant: bool, keyspace: Option<&Keyspace>) -> Result<(), Failure> {
    if adds_tenant && keyspace.is_some_and(|keyspace| keyspace.tenant_id == 0) {
        return Err(Failure::no("REFUSED", unsupported()).advise("the other settings of the keyspace were applied"));
    }
    Ok(())
}

impl Context {
    /// Refuses the update before it is sent. The feature level is hidden from a user who may not observe.
    pub(super) async fn check_tenant_level(&self, adds_tenant: bool) -> Result<(), Failure> {
        if adds_tenant && self.feature_levels().await.is_ok_and(|(level, _)| level < ADDED_TENANTS) {
            return Err(Failure::no("REFUSED", unsupported()));
        }
        Ok(())
    }
}
