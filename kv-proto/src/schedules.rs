//! The keyspaces that a backup schedule selects, and those that its archive leaves out.

use crate::ids::SYSTEM_KEYSPACE;
use crate::pb::access::v1::Tenant;
use crate::pb::admin::v1::{BackupSchedule, Keyspace, KeyspaceState};

/// The retention that an archiving schedule gives to a keyspace without one. It outlasts a change of the leader and the
/// five minutes for which a store is retried. A longer outage costs a baseline, and a longer retention costs disk space.
pub const ARCHIVE_RETENTION_SECONDS: u64 = 600;

impl BackupSchedule {
    /// Returns whether the schedule backs up a keyspace. The keyspaces of an erased tenant are unreadable.
    #[must_use]
    pub fn selects<'t>(&self, keyspace: &Keyspace, tenants: impl IntoIterator<Item = &'t Tenant>) -> bool {
        keyspace.keyspace_id != SYSTEM_KEYSPACE.0
            && keyspace.state() != KeyspaceState::Deleting
            && !keyspace.is_staging()
            && (self.keyspaces.is_empty() || self.keyspaces.contains(&keyspace.name))
            && !tenants.into_iter().any(|tenant| tenant.tenant_id == keyspace.tenant_id && tenant.is_erased)
    }

    /// Returns whether the schedule should archive a keyspace but cannot, because the keyspace has no retention.
    #[must_use]
    pub fn leaves_out<'t>(&self, keyspace: &Keyspace, tenants: impl IntoIterator<Item = &'t Tenant>) -> bool {
        self.archive && keyspace.retention_seconds == 0 && self.selects(keyspace, tenants)
    }
}
