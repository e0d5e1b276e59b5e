//! Lists a cluster's keyspaces and tenants, and selects the keyspaces that a backup or archive covers.

use std::time::Duration;

use kv_client::latest::Latest;
use kv_client::latest::access::Tenant;
use kv_client::latest::admin::{Catalog, GetCatalogRequest, Keyspace, KeyspaceState, ListKeyspacesRequest};
use kv_client::{Admin, Client, ServiceError};

use crate::error::{BackupError, ErrorContext as _, Result};

/// How often, and at which interval, the catalog is read from a node that lags behind the list of keyspaces.
const CATALOG_ATTEMPTS_MAX: u32 = 10;
const CATALOG_LAG_BACKOFF: Duration = Duration::from_millis(200);

/// Returns the keyspaces that serve requests, including the system keyspace.
///
/// # Errors
/// If the cluster does not respond.
pub async fn serving(client: &Client) -> Result<Vec<Keyspace>> {
    let listed = client.admin().latest().list_keyspaces(ListKeyspacesRequest {}).await;
    let listed = listed.doing(|| "list keyspaces".to_owned())?.keyspaces.into_iter();
    let found = listed.filter_map(|listing| listing.keyspace);
    Ok(found.filter(serves).collect())
}

/// Returns the ID of the keyspace that serves requests under a name, if the responding node knows one.
async fn current_id(client: &Client, name: &str) -> Result<Option<u32>> {
    // Routes cover only this keyspace, but their fetch is not retried. The list of all keyspaces is.
    if let Ok(routes) = client.keyspace(name).routes().await {
        return Ok(Some(routes.keyspace().0));
    }
    Ok(serving(client).await?.iter().find(|keyspace| keyspace.name == name).map(|keyspace| keyspace.keyspace_id))
}

/// Returns whether a newer keyspace has taken the name of keyspace `id`. IDs only grow, so a lower one comes from a
/// node that lags.
///
/// # Errors
/// If the cluster does not respond.
pub async fn is_recreated(client: &Client, name: &str, id: u32) -> Result<bool> {
    Ok(current_id(client, name).await?.is_some_and(|current| current > id))
}

/// Returns whether an operation on the `listed` keyspaces may have failed because one of them was deleted.
pub async fn was_deleted(client: &Client, listed: &[Keyspace], error: &BackupError) -> bool {
    // The list may come from a node that has yet to learn of the deletion.
    if let BackupError::Cluster { error, .. } = error
        && matches!(error.service(), Some(ServiceError::KeyspaceNotFound { .. }))
    {
        return true;
    }
    let is_among = |now: &[Keyspace], old: &Keyspace| now.iter().any(|one| one.identity() == old.identity());
    !listed.is_empty() && serving(client).await.is_ok_and(|now| !listed.iter().all(|old| is_among(&now, old)))
}

/// Refuses a keyspace that has replaced the one with which a restore began. Writes go by name, so they succeed in both.
pub(crate) async fn check_restored(client: &Client, name: &str, first_id: Option<u32>) -> Result<()> {
    if let Some(first_id) = first_id
        && is_recreated(client, name, first_id).await?
    {
        let why = format!("keyspace {name} was deleted and created again during the restore, and may lack keys");
        return Err(BackupError::refused(why, "restore it again with --overwrite"));
    }
    Ok(())
}

/// Returns whether a keyspace serves requests. A new one accepts writes before the catalog marks it ready, and a node
/// may learn of that later still. A staging keyspace serves only its restore.
pub(crate) fn serves(keyspace: &Keyspace) -> bool {
    matches!(keyspace.state(), KeyspaceState::Creating | KeyspaceState::Ready) && !keyspace.is_staging()
}

/// Returns the catalog, whose tenants lack their encryption keys.
pub(crate) async fn catalog(admin: &Admin<Latest>) -> Result<Catalog> {
    let response = admin.get_catalog(GetCatalogRequest {}).await.doing(|| "read the catalog".to_owned())?;
    Ok(response.catalog.unwrap_or_default())
}

/// Returns all tenants if any of these keyspaces has one. Otherwise it returns none, without a request.
///
/// # Errors
/// If the cluster does not respond, or its catalog differs from the one that listed the keyspaces.
pub async fn tenants_of(client: &Client, keyspaces: &[Keyspace]) -> Result<Vec<Tenant>> {
    if keyspaces.iter().all(|keyspace| keyspace.tenant_id == 0) {
        return Ok(Vec::new());
    }
    let mut attempts = 1;
    loop {
        let catalog = catalog(&client.admin().latest()).await?;
        let Some(Keyspace { name, .. }) = keyspaces.iter().find(|keyspace| has_unknown_tenant(keyspace, &catalog))
        else {
            return Ok(catalog.tenants);
        };
        if attempts == CATALOG_ATTEMPTS_MAX {
            let why = format!("a node does not know the tenant of keyspace {name}, which may be encrypted");
            return Err(BackupError::refused(why, "try again"));
        }
        attempts += 1;
        tokio::time::sleep(CATALOG_LAG_BACKOFF).await;
    }
}

/// Returns whether a catalog is too old or too new to say if a keyspace is encrypted. One that has the keyspace without
/// its tenant is current: releases up to 0.1.1 could leave it so.
fn has_unknown_tenant(keyspace: &Keyspace, catalog: &Catalog) -> bool {
    keyspace.tenant_id != 0
        && catalog.tenants.iter().all(|tenant| tenant.tenant_id != keyspace.tenant_id)
        && catalog.keyspaces.iter().all(|known| known.identity() != keyspace.identity())
}

/// Keeps the named keyspaces or, if none are named, all except those of erased tenants, which are unreadable.
pub(crate) fn choose(keyspaces: &mut Vec<Keyspace>, tenants: &[Tenant], named: &[String]) -> Result<()> {
    if let Some(name) = named.iter().find(|name| !keyspaces.iter().any(|keyspace| keyspace.name == **name)) {
        let why = format!("there is no keyspace {name:?}");
        return Err(BackupError::refused(why, "kvctl keyspace list shows the keyspaces"));
    }
    keyspaces.retain(|keyspace| is_chosen(keyspace, tenants, named));
    Ok(())
}

/// Whether a keyspace is named or, if none are, whether it is still readable.
pub(crate) fn is_chosen(keyspace: &Keyspace, tenants: &[Tenant], named: &[String]) -> bool {
    if named.is_empty() { !is_erased(keyspace, tenants) } else { named.contains(&keyspace.name) }
}

/// Whether the keyspace's tenant was erased, which made its values unreadable.
#[must_use]
pub fn is_erased(keyspace: &Keyspace, tenants: &[Tenant]) -> bool {
    tenants.iter().any(|tenant| tenant.tenant_id == keyspace.tenant_id && tenant.is_erased)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_that_is_still_being_created_is_not_left_out() {
        let states = [KeyspaceState::Creating, KeyspaceState::Ready, KeyspaceState::Deleting];
        let found = states.map(|state| serves(&Keyspace { state: state.into(), ..Keyspace::default() }));
        assert_eq!(found, [true, true, false]);
    }

    #[test]
    fn a_catalog_that_lacks_a_keyspace_and_its_tenant_does_not_show_it_to_be_unencrypted() {
        let keyspace = Keyspace { keyspace_id: 3, tenant_id: 7, ..Keyspace::default() };
        let with_tenant = Catalog { tenants: vec![Tenant { tenant_id: 7, ..Tenant::default() }], ..Catalog::default() };
        let with_keyspace = Catalog { keyspaces: vec![keyspace.clone()], ..Catalog::default() };
        let unknown = [Catalog::default(), with_tenant, with_keyspace].map(|one| has_unknown_tenant(&keyspace, &one));
        assert_eq!(unknown, [true, false, false]);
    }

    #[test]
    fn keyspaces_are_selected_by_name_and_by_default_only_erased_ones_are_skipped() {
        let keyspace = |name: &str, tenant_id| Keyspace { name: name.into(), tenant_id, ..Keyspace::default() };
        let tenants = [Tenant { tenant_id: 7, is_erased: true, ..Tenant::default() }];
        let chosen = |named: &[&str]| {
            let mut all = vec![keyspace("a", 0), keyspace("b", 7), keyspace("c", 8)];
            let named: Vec<_> = named.iter().map(|name| (*name).to_owned()).collect();
            choose(&mut all, &tenants, &named)?;
            Ok::<_, BackupError>(all.into_iter().map(|keyspace| keyspace.name).collect::<String>())
        };
        assert_eq!((chosen(&[]).unwrap(), chosen(&["b", "a"]).unwrap()), ("ac".into(), "ab".into()));
        assert!(chosen(&["a", "x"]).unwrap_err().to_string().contains("no keyspace \"x\""));
    }
}
