//! Chooses the tenants of the keyspaces that a restore creates, so that their quotas apply from the start.
//!
//! Only a backup with users records the tenant of an unencrypted keyspace. A restore without users returns only etcd
//! keyspaces to their tenants.
//!
//! Not here: encrypted tenants (`encryption`), and restoring the tenants themselves (`users`).

use std::collections::BTreeMap;

use kv_client::Client;

use crate::error::{BackupError, Result};
use crate::keyspaces::{catalog, serving, tenants_of};
use crate::manifest::Manifest;
use crate::source::Source;
use crate::target::Target;
use crate::users::Users;

/// Refuses to restore a tenant's keyspace into an existing one of another tenant, to which the restored grants would give
/// the first tenant's users access.
pub(crate) async fn check_existing(client: &Client, users: &Users, sources: Vec<&Source<'_>>) -> Result<()> {
    let keyspaces = serving(client).await?;
    let tenants = tenants_of(client, &keyspaces).await?;
    for Source { last, from, to, .. } in sources {
        let keyspace = keyspaces.iter().find(|keyspace| keyspace.name == *to);
        let owner = keyspace.and_then(|keyspace| tenants.iter().find(|tenant| tenant.tenant_id == keyspace.tenant_id));
        if let Some((former, owner)) = users.tenant_of(last).zip(owner).filter(|(former, owner)| *former != owner.name)
        {
            let why = format!(
                "keyspace {to} belongs to tenant {}, but --users would restore the grants of keyspace {from} of tenant \
                 {former} on it",
                owner.name
            );
            return Err(BackupError::refused(why, "restore it under another name, or without --users"));
        }
    }
    Ok(())
}

/// Returns the tenants of the `created` keyspaces by the keyspaces' new names, and warns about those that may lose
/// theirs. `restored` is present if the restore also creates the backup's tenants.
pub(crate) async fn choose(
    client: &Client,
    target: &Target,
    manifest: &Manifest,
    restored: Option<&Users>,
    mut created: Vec<&Source<'_>>,
    warnings: &mut Vec<String>,
) -> Result<BTreeMap<String, String>> {
    let mut chosen = BTreeMap::new();
    created.retain(|source| source.last.sealed_for.is_none() && (restored.is_some() || source.last.settings.is_etcd));
    if created.is_empty() {
        return Ok(chosen);
    }
    let read;
    let (users, mut tenants) = if let Some(users) = restored {
        (users, users.tenants.clone())
    } else {
        read = match Users::read(target, manifest).await {
            Ok(users) => users,
            // The keys can be restored without this file.
            Err(BackupError::Refused { .. } | BackupError::Damaged { .. }) => Users::default(),
            Err(error) => return Err(error),
        };
        let mut tenants = catalog(&client.admin().latest()).await?.tenants;
        tenants.retain(|tenant| !tenant.is_deleted);
        (&read, tenants)
    };
    tenants.retain(|tenant| !tenant.is_erased);
    for Source { last, to: name, .. } in created {
        let why = match users.tenant_of(last) {
            Some(former) if tenants.iter().any(|tenant| tenant.name == former) => {
                chosen.insert((*name).to_owned(), former.to_owned());
                continue;
            }
            Some(former) => format!("the cluster lacks its tenant {former}"),
            None if users.record_of(last).is_some() || tenants.is_empty() => continue,
            None if !users.keyspaces.is_empty() => "it is newer than the backup's record of tenants".to_owned(),
            None => {
                "the backup does not show whether it had a tenant (`backup create --users` records that)".to_owned()
            }
        };
        warnings.push(format!(
            "keyspace {name} gets no tenant and no quota, because {why}. To give it a tenant, run `kvctl keyspace \
             update {name} --tenant TENANT`"
        ));
    }
    Ok(chosen)
}
