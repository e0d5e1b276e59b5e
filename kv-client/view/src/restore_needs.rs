//! The keys without which a backup cannot be restored after the loss of its cluster.

use kv_proto::levels::KEPT_TENANT_KEYS;
use kv_proto::pb::access::v1::Tenant;
use kv_proto::pb::admin::v1::Catalog;

use crate::encryption::backup_key;

/// The keys that a restore needs besides the backup's files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RestoreNeeds {
    /// The cluster secrets, or the backup keys that are derived from them.
    pub secrets: Vec<NeededSecret>,
    /// The encrypted tenants.
    pub tenants: Vec<NeededTenant>,
}

/// A cluster secret that a restore needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NeededSecret {
    /// The secret with this backup key.
    Known(u32),
    /// The secret that is current when a future backup is made.
    Current,
}

/// A tenant whose keys a restore needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NeededTenant {
    /// The tenant's name.
    pub name: String,
    /// Whether the cluster has recorded an export of the current key; `None` if it was not asked, or its
    /// feature level records no exports.
    pub is_exported: Option<bool>,
}

impl NeededTenant {
    fn new(name: &str, known: Option<&Tenant>, feature_level: u32) -> Self {
        let known = known.filter(|_| feature_level >= KEPT_TENANT_KEYS);
        Self { name: name.to_owned(), is_exported: known.map(|tenant| tenant.is_exported) }
    }
}

impl RestoreNeeds {
    /// Returns the needs of a backup. `catalog` is that of its cluster, or empty if the cluster was not asked.
    pub fn of_backup<'a>(
        backup_keys: impl IntoIterator<Item = u32>,
        tenants: impl IntoIterator<Item = &'a str>,
        catalog: &Catalog,
    ) -> Self {
        let needed = |name: &str| {
            let known = catalog.tenants.iter().find(|tenant| tenant.name == name);
            NeededTenant::new(name, known, catalog.feature_level)
        };
        Self {
            secrets: backup_keys.into_iter().map(NeededSecret::Known).collect(),
            tenants: tenants.into_iter().map(needed).collect(),
        }
    }

    /// Returns the needs of the backups of a cluster with these tenants.
    pub fn of_cluster(is_encrypted_at_rest: bool, tenants: &[Tenant], feature_level: u32) -> Self {
        let needed = tenants.iter().filter(|tenant| tenant.has_keys() && (tenant.is_backed_up || !tenant.is_deleted));
        Self {
            secrets: Vec::from_iter(is_encrypted_at_rest.then_some(NeededSecret::Current)),
            tenants: needed.map(|tenant| NeededTenant::new(&tenant.name, Some(tenant), feature_level)).collect(),
        }
    }

    /// Returns the needs of future backups of these keyspaces, or of all if none are named.
    pub fn of_keyspaces(catalog: &Catalog, keyspaces: &[String]) -> Self {
        let is_on = catalog.settings.iter().any(|setting| setting.name == "encrypt_at_rest" && setting.value == "true");
        let named: Vec<_> = catalog.keyspaces.iter().filter(|keyspace| keyspaces.contains(&keyspace.name)).collect();
        let mut tenants = catalog.tenants.clone();
        tenants.retain(|tenant| {
            keyspaces.is_empty() || named.iter().any(|keyspace| keyspace.tenant_id == tenant.tenant_id)
        });
        Self::of_cluster(is_on, &tenants, catalog.feature_level)
    }

    /// Describes each item in one line. Empty if a restore needs no keys.
    pub fn items(&self) -> Vec<String> {
        let secrets = self.secrets.iter().map(|secret| {
            let name = match secret {
                NeededSecret::Known(id) => backup_key(*id),
                NeededSecret::Current => "from the time of the backup".to_owned(),
            };
            format!("the cluster secret {name}, or a file from `kvctl encryption export-keys FILE` with its passphrase")
        });
        let tenants = self.tenants.iter().map(|NeededTenant { name, is_exported }| {
            let state = match is_exported {
                Some(true) => " (the current key was exported)",
                Some(false) => " (NOT EXPORTED: no export of the current key is recorded)",
                None => "",
            };
            format!("the keys of tenant {name}: a file from `kvctl tenant keys export {name} FILE` with its passphrase{state}")
        });
        secrets.chain(tenants).collect()
    }

    /// Returns the items as a list for a terminal; `None` if a restore needs no keys.
    pub fn text(&self) -> Option<String> {
        let lines: Vec<String> = self.items().iter().map(|item| format!("\n  - {item}")).collect();
        (!lines.is_empty()).then(|| format!("{INTRODUCTION}{}", lines.concat()))
    }
}

/// The sentence that precedes [`RestoreNeeds::items`].
pub const INTRODUCTION: &str =
    "A restore after the loss of the cluster also needs these, so store them apart from the backups:";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_secret_and_tenant_is_named() {
        let tenant =
            |name: &str, is_exported| Tenant { name: name.into(), key_ids: vec![1], is_exported, ..Tenant::default() };
        let tenants =
            vec![tenant("acme", false), tenant("shop", true), Tenant { is_erased: true, ..tenant("gone", false) }];
        let mut catalog = Catalog { tenants, feature_level: KEPT_TENANT_KEYS, ..Catalog::default() };
        let items = RestoreNeeds::of_backup([0xab], ["acme", "shop"], &catalog).items();
        assert!(items[0].starts_with("the cluster secret sha256:000000ab,"), "{items:?}");
        assert!(items[1].contains("export acme FILE") && items[1].contains("NOT EXPORTED"), "{items:?}");
        assert!(items[2].contains("export shop FILE") && !items[2].contains("NOT EXPORTED"), "{items:?}");
        assert_eq!(RestoreNeeds::of_keyspaces(&catalog, &[]).items(), items[1..]);
        assert_eq!(RestoreNeeds::of_backup([], [], &catalog).text(), None);

        catalog.feature_level -= 1;
        assert_eq!(RestoreNeeds::of_backup([], ["acme"], &catalog).tenants[0].is_exported, None);
    }
}
