//! Finds the encrypted tenant into which a keyspace is restored, and creates it again if it was deleted.

use kv_client::Client;
use kv_client::latest::access::{ListTenantsRequest, Tenant};
use kv_client::latest::admin::Keyspace;

use crate::catalog_edits;
use crate::error::{BackupError, ErrorContext as _, Result};

/// The tenants of the destination cluster.
#[derive(Default)]
pub(crate) struct DestinationTenants {
    existing: Vec<Tenant>,
    /// The deleted tenants that the restore needs.
    deleted: Vec<Tenant>,
}

impl DestinationTenants {
    /// Reads the tenants, unless a restore needs none.
    pub(crate) async fn read(client: &Client, needed: &[&str]) -> Result<Self> {
        if needed.is_empty() {
            return Ok(Self::default());
        }
        let listed = client.admin().latest().list_tenants(ListTenantsRequest {}).await;
        let listed = listed.doing(|| "read tenants".to_owned())?;
        let mut deleted = listed.deleted_tenants;
        deleted.retain(|tenant| needed.contains(&tenant.name.as_str()));
        Ok(Self { existing: listed.tenants.into_iter().filter_map(|listing| listing.tenant).collect(), deleted })
    }

    /// Returns the existing tenant of this name, or else the deleted one.
    pub(crate) fn find(&self, name: &str) -> Option<&Tenant> {
        self.existing.iter().chain(&self.deleted).find(|tenant| tenant.name == name)
    }

    /// Checks that keyspace `from` of an encrypted tenant can be restored. `existing` is the destination keyspace, if any.
    pub(crate) fn check(&self, from: &str, tenant: &str, existing: Option<&Keyspace>) -> Result<()> {
        let deleted = self.deleted.iter().find(|own| own.name == tenant);
        let Some(own) = self.find(tenant) else {
            let why = format!(
                "keyspace {from} is encrypted with the keys of tenant {tenant}, which this cluster does not have"
            );
            let advice = "if the keys were exported, import them with `kvctl tenant keys import`";
            return Err(BackupError::refused(why, advice));
        };
        if own.is_erased {
            let why = format!("tenant {tenant} was erased, so keyspace {from} can no longer be decrypted");
            return Err(BackupError::refused(why, "choose the keyspaces to restore with --only"));
        }
        if !own.is_sealed {
            let why = format!("keyspace {from} is encrypted, but tenant {tenant} of this cluster is not");
            let advice = if deleted.is_some_and(|deleted| !deleted.is_erased) {
                "the cluster has the keys of an earlier tenant of that name: delete the unencrypted tenant first"
            } else {
                "restore into a cluster that has the tenant's keys: `kvctl tenant keys import`"
            };
            return Err(BackupError::refused(why, advice));
        }
        if let Some(existing) = existing.filter(|existing| existing.tenant_id != own.tenant_id) {
            let name = &existing.name;
            return Err(BackupError::refused(
                format!("keyspace {name} does not belong to tenant {tenant}, whose keys encrypt {from}"),
                format!(
                    "--rename {from}=NEW restores it under another name; if {name} is empty, stop its clients and delete \
                     it first"
                ),
            ));
        }
        Ok(())
    }

    /// Creates the deleted tenants again with their last quotas. The cluster gives them their keys back.
    pub(crate) async fn recreate_deleted(&self, client: &Client) -> Result<()> {
        let admin = client.admin().latest();
        for tenant in &self.deleted {
            let created = catalog_edits::create(|| admin.save_tenant(tenant.create_request())).await;
            created.doing(|| format!("restore tenant {}", tenant.name))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_encrypted_keyspace_is_restored_only_into_its_own_tenant() {
        let tenant = |id, name: &str| Tenant { tenant_id: id, name: name.into(), is_sealed: true, ..Tenant::default() };
        let existing = vec![
            tenant(1, "acme"),
            Tenant { is_erased: true, ..tenant(2, "gone") },
            Tenant { is_sealed: false, ..tenant(3, "plain") },
        ];
        let deleted = vec![tenant(4, "deleted"), Tenant { is_erased: true, ..tenant(5, "both") }];
        let tenants = DestinationTenants { existing, deleted };
        let check = |tenant: &str, existing: Option<u64>| {
            let existing = existing.map(|tenant_id| Keyspace { name: "k".into(), tenant_id, ..Keyspace::default() });
            tenants.check("safe", tenant, existing.as_ref()).err().map(|error| error.to_string())
        };
        assert_eq!([check("acme", None), check("acme", Some(1)), check("deleted", None)], [None, None, None]);
        for (tenant, existing, why) in [
            ("gone", None, "was erased"),
            ("both", None, "was erased"),
            ("plain", None, "of this cluster is not"),
            ("other", None, "does not have"),
            ("acme", Some(3), "does not belong"),
            ("acme", Some(0), "does not belong"),
            ("deleted", Some(0), "does not belong"),
        ] {
            let refusal = check(tenant, existing).unwrap();
            assert!(refusal.contains(why) && refusal.contains("safe"), "{refusal}");
        }
    }
}
