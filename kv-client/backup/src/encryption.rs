//! Keyspaces of tenants whose values are sealed: their files are sealed too, by keys that the cluster gives and opens until the tenant is erased.
//!
//! Not here: how a file is sealed (cipher, part).

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_client::Admin;
use kv_client::latest::access::{CreateDataKeyRequest, OpenDataKeyRequest, Tenant};
use kv_client::latest::admin::{GetCatalogRequest, Keyspace};
use kv_client::latest::{Latest, ServiceError};
use parking_lot::Mutex;

use crate::cipher::DataKey;
use crate::error::{BackupError, Doing as _, Result, keyspace_not_found};
use crate::part::Part;
use crate::target::Target;

/// The tenant that a keyspace is sealed for, if it is.
pub(crate) fn sealed_for(keyspace: &Keyspace, tenants: &[Tenant]) -> Result<Option<String>> {
    if keyspace.tenant_id == 0 {
        return Ok(None);
    }
    let own = tenants.iter().find(|tenant| tenant.tenant_id == keyspace.tenant_id);
    // Taken for one that is not sealed, its values would lie open.
    let behind = || {
        let why = format!("the node that was asked does not know yet whose keyspace {} is", keyspace.name);
        BackupError::refused(why, "try again")
    };
    own.ok_or_else(behind).map(|tenant| tenant.is_sealed.then(|| tenant.name.clone()))
}

/// A new key for files of a keyspace, if it is sealed.
pub(crate) async fn draw_for(admin: &Admin<Latest>, name: &str, keyspace_id: u32) -> Result<Option<DataKey>> {
    let catalog = admin.get_catalog(GetCatalogRequest {}).await.doing(|| "read the catalog".to_owned())?.catalog;
    let catalog = catalog.unwrap_or_default();
    let own = catalog.keyspaces.iter().find(|keyspace| keyspace.keyspace_id == keyspace_id);
    let gone = || BackupError::cluster("read the catalog", keyspace_not_found(name));
    match sealed_for(own.ok_or_else(gone)?, &catalog.tenants)? {
        Some(tenant) => draw(admin, &tenant).await.map(Some),
        None => Ok(None),
    }
}

/// A new key for files of a tenant.
pub(crate) async fn draw(admin: &Admin<Latest>, tenant: &str) -> Result<DataKey> {
    let doing = || format!("get a key for files of tenant {tenant}");
    let given = admin.create_data_key(CreateDataKeyRequest { tenant: tenant.to_owned() }).await.doing(doing)?;
    DataKey::new(&given.key, given.sealed_key).ok_or_else(|| BackupError::damaged(format!("{}: it is none", doing())))
}

/// Opens files of a tenant's keyspaces.
pub(crate) struct Opener {
    admin: Admin<Latest>,
    tenant: String,
    /// By what the files say of them.
    keys: Mutex<BTreeMap<Bytes, DataKey>>,
}

/// The files of one keyspace.
#[derive(Clone, Copy)]
pub(crate) struct Files<'a> {
    pub(crate) target: &'a Target,
    /// If they are sealed.
    pub(crate) opener: Option<&'a Opener>,
}

impl Files<'_> {
    /// A whole file whose entries can be read.
    pub(crate) async fn read(self, name: &str) -> Result<Part> {
        let damaged = |why: &str| BackupError::damaged(format!("{name} {why}"));
        let bytes = self.target.read_if_there(name).await?.ok_or_else(|| damaged("is missing"))?;
        opened(self.opener, name, Part::read(&bytes).map_err(damaged)?).await
    }
}

impl Opener {
    pub(crate) fn new(admin: Admin<Latest>, tenant: &str) -> Self {
        Self { admin, tenant: tenant.to_owned(), keys: Mutex::default() }
    }

    /// Whether it opens what is sealed for this tenant.
    pub(crate) fn is_of(&self, tenant: Option<&str>) -> bool {
        tenant == Some(&self.tenant)
    }

    async fn key(&self, sealed_key: &Bytes) -> Result<DataKey> {
        if let Some(known) = self.keys.lock().get(sealed_key) {
            return Ok(known.clone());
        }
        let request = OpenDataKeyRequest { tenant: self.tenant.clone(), sealed_key: sealed_key.clone() };
        let doing = || format!("open what is sealed for tenant {}", self.tenant);
        let given = self.admin.open_data_key(request).await.map_err(|error| match error.service() {
            // The cluster is well, and says why it does not.
            Some(told) if matches!(told.latest().error, ServiceError::Refused { .. }) => {
                BackupError::refused(format!("{}: {}", doing(), told.latest().error), "")
            }
            Some(_) | None => BackupError::cluster(doing(), error),
        })?;
        let key = DataKey::new(&given.key, sealed_key.clone());
        let key = key.ok_or_else(|| BackupError::damaged(format!("{}: it is no key", doing())))?;
        self.keys.lock().insert(sealed_key.clone(), key.clone());
        Ok(key)
    }
}

/// A file whose entries can be read: it was sealed if the others of its keyspace are.
pub(crate) async fn opened(opener: Option<&Opener>, name: &str, part: Part) -> Result<Part> {
    let damaged = |why: &str| BackupError::damaged(format!("{name} {why}"));
    match (opener, part.lock().map(|lock| lock.sealed_key.clone())) {
        (None, None) => Ok(part),
        (Some(opener), Some(sealed_key)) => {
            let key = opener.key(&sealed_key).await?;
            part.open(name, &key).map_err(damaged)
        }
        (Some(_), None) => Err(damaged("is not sealed, as the files of its keyspace are")),
        (None, Some(_)) => Err(damaged("is sealed, and the files of its keyspace are not")),
    }
}

/// Whether a cluster can take a keyspace that was sealed for a tenant; `there` is the keyspace that is written to, if there is one.
pub(crate) fn check_home(from: &str, tenant: &str, tenants: &[Tenant], there: Option<&Keyspace>) -> Result<()> {
    let Some(own) = tenants.iter().find(|own| own.name == tenant) else {
        let why = format!("keyspace {from} is sealed by keys of tenant {tenant}, which this cluster does not have");
        return Err(BackupError::refused(why, "`kvctl tenant keys import` brings them, if they were exported"));
    };
    if own.is_erased {
        let why = format!("tenant {tenant} was erased: nobody can read keyspace {from} any more");
        return Err(BackupError::refused(why, "--only names the keyspaces to restore"));
    }
    if !own.is_sealed {
        let why = format!("keyspace {from} is sealed, and tenant {tenant} of this cluster does not seal its values");
        return Err(BackupError::refused(why, "restore it where tenant has its keys: `kvctl tenant keys import`"));
    }
    if let Some(there) = there.filter(|there| there.tenant_id != own.tenant_id) {
        let why = format!("keyspace {} is not of tenant {tenant}, for whom {from} is sealed", there.name);
        return Err(BackupError::refused(
            why,
            format!(
                "--rename {from}=NEW restores it under another name; if {} is empty, stop its clients and delete it first",
                there.name
            ),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_sealed_goes_to_its_own_tenant_alone() {
        let tenant = |id, name: &str| Tenant { tenant_id: id, name: name.into(), is_sealed: true, ..Tenant::default() };
        let tenants = [
            tenant(1, "acme"),
            Tenant { is_erased: true, ..tenant(2, "gone") },
            Tenant { is_sealed: false, ..tenant(3, "plain") },
        ];
        let check = |tenant: &str, there: Option<u64>| {
            let there = there.map(|tenant_id| Keyspace { name: "k".into(), tenant_id, ..Keyspace::default() });
            check_home("safe", tenant, &tenants, there.as_ref()).err().map(|error| error.to_string())
        };
        assert_eq!((check("acme", None), check("acme", Some(1))), (None, None));
        let refused =
            [("gone", None, "was erased"), ("plain", None, "does not seal"), ("other", None, "does not have")];
        for (tenant, there, why) in
            refused.into_iter().chain([("acme", Some(3), "not of"), ("acme", Some(0), "not of")])
        {
            let told = check(tenant, there).unwrap();
            assert!(told.contains(why) && told.contains("safe"), "{told}");
        }
    }
}
