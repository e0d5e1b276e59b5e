//! Chooses the tenants of the etcd keyspaces that a restore creates, because a keyspace cannot join a tenant later.
//!
//! Only a backup with users records the tenant of an unencrypted keyspace.
//!
//! Not here: encrypted tenants (`encryption`), and restoring the tenants themselves (`users`).

use std::collections::BTreeMap;

use kv_client::Client;

use crate::error::{BackupError, Result};
use crate::keyspaces::catalog;
use crate::manifest::Manifest;
use crate::target::Target;
use crate::users::Users;

/// Returns the former tenants that the cluster has, by keyspace ID, and warns about keyspaces that may lose theirs.
/// `created` has the new keyspaces' names, by their IDs in the backup.
pub(crate) async fn choose(
    client: &Client,
    target: &Target,
    manifest: &Manifest,
    created: BTreeMap<u32, &str>,
    warnings: &mut Vec<String>,
) -> Result<BTreeMap<u32, String>> {
    let mut chosen = BTreeMap::new();
    if created.is_empty() {
        return Ok(chosen);
    }
    let users = match Users::read(target, manifest).await {
        Ok(users) => users,
        // The keys can be restored without this file.
        Err(BackupError::Refused { .. } | BackupError::Damaged { .. }) => Users::default(),
        Err(error) => return Err(error),
    };
    let mut tenants = catalog(&client.admin().latest()).await?.tenants;
    tenants.retain(|tenant| !tenant.is_erased && !tenant.is_deleted);
    for (id, name) in created {
        let is_recorded = users.keyspaces.iter().any(|keyspace| keyspace.keyspace_id == id);
        let why = match users.tenant_of(id) {
            Some(former) if tenants.iter().any(|tenant| tenant.name == former) => {
                chosen.insert(id, former.to_owned());
                continue;
            }
            Some(former) => format!("the cluster lacks its tenant {former}"),
            None if is_recorded || tenants.is_empty() => continue,
            None => {
                "the backup does not show whether it had a tenant (`backup create --users` records that)".to_owned()
            }
        };
        warnings.push(format!(
            "keyspace {name} gets no tenant and no quota, because {why}. To give it a tenant, delete it before clients \
             write to it, run `kvctl keyspace create {name} --etcd --tenant TENANT`, and repeat the restore"
        ));
    }
    Ok(chosen)
}
