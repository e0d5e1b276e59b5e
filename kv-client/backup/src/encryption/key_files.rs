//! The keys that an operator stores outside a cluster: cluster secrets and exports. They open a backup without any
//! cluster, which shows that they would restore it. Does no I/O.

use std::collections::BTreeSet;

use bytes::Bytes;
pub use kv_keys::export::ExportError;
use kv_keys::key::{EncryptionKey, key_id};
use kv_keys::{backup_key, export};
use kv_net::tls::secret::ClusterSecret;
use kv_proto::pb::raft::v1::TenantKey;

use crate::error::{BackupError, Result};
use crate::manifest::Manifest;

/// The keys from several files, each with its tenant's name, or with `None` if it is a backup key.
#[derive(Default)]
pub struct KeyFiles(Vec<(Option<String>, EncryptionKey)>);

impl KeyFiles {
    /// Returns whether a line of a key file is an export, and not a cluster secret.
    #[must_use]
    pub fn is_export(text: &str) -> bool {
        text.trim_start().starts_with(export::PREFIX)
    }

    /// Adds the backup keys of cluster secrets.
    pub fn add_secrets(&mut self, secrets: &[ClusterSecret]) {
        self.add(None, secrets.iter().filter_map(backup_key::derive));
    }

    /// Adds the keys of an export.
    ///
    /// # Errors
    /// If the export is damaged, or the passphrase is wrong.
    pub fn add_export(&mut self, text: &str, passphrase: &str) -> std::result::Result<(), ExportError> {
        let export = export::read(text, passphrase)?;
        self.add(export.tenant.map(|tenant| tenant.name), export.keys);
        Ok(())
    }

    fn add(&mut self, tenant: Option<String>, keys: impl IntoIterator<Item = TenantKey>) {
        let ready = |key: TenantKey| EncryptionKey::new(key.key_id, key.key.as_ref().try_into().ok()?);
        self.0.extend(keys.into_iter().filter_map(ready).map(|key| (tenant.clone(), key)));
    }

    fn of<'a>(&'a self, tenant: Option<&'a str>) -> impl Iterator<Item = &'a EncryptionKey> {
        self.0.iter().filter(move |(owner, _)| owner.as_deref() == tenant).map(|(_, key)| key)
    }

    /// Fails with everything that a backup needs and the files lack.
    pub(crate) fn check_complete(&self, manifest: &Manifest) -> Result<()> {
        let backup_keys = manifest.backup_key_ids().into_iter();
        let backup_keys = backup_keys.filter(|id| !self.of(None).any(|key| key.id() == *id)).map(secret_named);
        let tenants = manifest.encrypted_tenants().into_iter().filter(|tenant| self.of(Some(tenant)).next().is_none());
        let missing: BTreeSet<_> = backup_keys.chain(tenants.map(tenant_keys_named)).collect();
        if missing.is_empty() { Ok(()) } else { Err(lacking(&Vec::from_iter(missing).join(" and "))) }
    }

    /// Unwraps a data key. Returns `None` if it was modified.
    pub(super) fn open_data_key(&self, tenant: Option<&str>, wrapped: &[u8]) -> Result<Option<Bytes>> {
        let Some(id) = key_id(wrapped) else { return Ok(None) };
        let key = self.of(tenant).find(|key| key.id() == id).ok_or_else(|| match tenant {
            Some(name) => lacking(&format!("key {id} of tenant {name}, so the export is older or of another cluster")),
            None => lacking(&secret_named(id)),
        })?;
        Ok(key.open_data_key(wrapped))
    }
}

pub(crate) fn tenant_keys_named(tenant: &str) -> String {
    format!("the keys of tenant {tenant}")
}

pub(crate) fn secret_named(id: u32) -> String {
    format!("the cluster secret sha256:{id:08x}")
}

fn lacking(what: &str) -> BackupError {
    BackupError::refused(
        format!("these key files would not suffice for a restore: they lack {what}"),
        "while the cluster runs, `kvctl tenant keys export` and `kvctl encryption export-keys` export its keys",
    )
}
