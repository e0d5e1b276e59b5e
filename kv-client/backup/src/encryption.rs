//! Key management for encrypted backups. Files are encrypted with data keys that the cluster issues and unwraps. It wraps
//! them with the key of an encrypted tenant or else, while `encrypt_at_rest` is on, with its backup key.
//!
//! Not here: encrypting a file (`cipher`, `part`).

pub(crate) mod key_files;
pub(crate) mod tenants;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_client::Admin;
use kv_client::latest::access::{CreateDataKeyRequest, OpenDataKeyRequest, Tenant};
use kv_client::latest::admin::Keyspace;
use kv_client::latest::{Latest, ServiceError};
use kv_proto::levels::ENCRYPTION_AT_REST;
use parking_lot::Mutex;

use self::key_files::KeyFiles;
use crate::cipher::DataKey;
use crate::error::{BackupError, ErrorContext as _, Result, keyspace_not_found};
use crate::key_names::KeyNameCipher;
use crate::keyspaces::catalog;
use crate::part::Part;
use crate::target::Target;

/// The timeout for creating or opening a data key. The node may have to store a record first, which a slow disk delays.
const DATA_KEY_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the name of the keyspace's tenant if that tenant is encrypted.
pub(crate) fn encrypting_tenant(keyspace: &Keyspace, tenants: &[Tenant]) -> Result<Option<String>> {
    if keyspace.tenant_id == 0 {
        return Ok(None);
    }
    let own = tenants.iter().find(|tenant| tenant.tenant_id == keyspace.tenant_id);
    // Treating an unknown tenant as unencrypted could store its values in plaintext.
    let behind = || {
        let why = format!("the node that responded does not know the tenant of keyspace {} yet", keyspace.name);
        BackupError::refused(why, "try again; if the tenant was deleted, kvctl doctor shows the repair")
    };
    own.ok_or_else(behind).map(|tenant| tenant.is_sealed.then(|| tenant.name.clone()))
}

/// Looks up the keyspace's tenant if that tenant is encrypted. Fails with `KEYSPACE_NOT_FOUND` if the node does not know
/// the keyspace, which may be new or just deleted.
pub(crate) async fn find_encrypting_tenant(
    admin: &Admin<Latest>,
    name: &str,
    keyspace_id: u32,
) -> Result<Option<String>> {
    let catalog = catalog(admin).await?;
    let own = catalog.keyspaces.iter().find(|keyspace| keyspace.keyspace_id == keyspace_id);
    let gone = || BackupError::cluster("read the catalog", keyspace_not_found(name));
    encrypting_tenant(own.ok_or_else(gone)?, &catalog.tenants)
}

/// The keys with which new files are written.
#[derive(Default)]
pub(crate) struct WriteKeys {
    /// `None` if entries are stored in plaintext.
    pub(crate) data_key: Option<DataKey>,
    /// The cluster's backup key; `None` while `encrypt_at_rest` is off.
    pub(crate) backup_key_id: Option<u32>,
    pub(crate) key_names: KeyNameCipher,
    /// Whether the cluster is known to support `encrypt_at_rest`.
    is_supported: bool,
}

impl WriteKeys {
    /// Creates the keys for an encrypted tenant's keyspaces, or for all others.
    pub(crate) async fn create(admin: &Admin<Latest>, tenant: Option<&str>) -> Result<Self> {
        if tenant.is_none() && catalog(admin).await?.feature_level < ENCRYPTION_AT_REST {
            return Ok(Self::default());
        }
        Self::request(admin, tenant).await
    }

    async fn request(admin: &Admin<Latest>, tenant: Option<&str>) -> Result<Self> {
        let doing = || format!("create a data key for {}", owner(tenant));
        let invalid = || BackupError::damaged(format!("{}: the key is invalid", doing()));
        let request = CreateDataKeyRequest { tenant: tenant.unwrap_or_default().to_owned() };
        let response = admin.clone().timeout(DATA_KEY_TIMEOUT).create_data_key(request).await.doing(doing)?;
        let is_enabled = response.backup_key_id.is_some();
        let data_key = DataKey::new(&response.key, response.sealed_key);
        if data_key.is_none() && (is_enabled || tenant.is_some()) {
            return Err(invalid());
        }
        Ok(Self {
            data_key,
            backup_key_id: response.backup_key_id,
            key_names: KeyNameCipher::new(&response.metadata_keys, is_enabled).ok_or_else(invalid)?,
            is_supported: is_enabled || tenant.is_none(),
        })
    }

    /// Returns false if `encrypt_at_rest` was switched or the backup key has changed.
    pub(crate) async fn are_current(&self, admin: &Admin<Latest>) -> Result<bool> {
        let now = if self.is_supported { Self::request(admin, None).await? } else { Self::create(admin, None).await? };
        Ok(now.backup_key_id == self.backup_key_id)
    }
}

fn owner(tenant: Option<&str>) -> String {
    tenant.map_or("the backup".to_owned(), |tenant| format!("tenant {tenant}"))
}

/// The holder of the keys that unwrap data keys.
enum KeySource {
    Cluster(Admin<Latest>),
    Files(Arc<KeyFiles>),
}

/// Unwraps and caches the data keys of one keyspace's files.
pub(crate) struct Decryptor {
    source: KeySource,
    /// `None` for the cluster's backup keys.
    tenant: Option<String>,
    /// Data keys by their wrapped form.
    keys: Mutex<BTreeMap<Bytes, DataKey>>,
}

/// The files of one keyspace.
#[derive(Clone, Copy)]
pub(crate) struct KeyspaceFiles<'a> {
    pub(crate) target: &'a Target,
    /// Needed for encrypted files.
    pub(crate) decryptor: Option<&'a Decryptor>,
}

impl KeyspaceFiles<'_> {
    /// Reads and verifies a file, and decrypts it if necessary.
    pub(crate) async fn read(self, name: &str) -> Result<Part> {
        let damaged = |why: &str| BackupError::damaged(format!("{name} {why}"));
        let bytes = self.target.read_if_there(name).await?.ok_or_else(|| damaged("is missing"))?;
        decrypted(self.decryptor, name, Part::read(&bytes).map_err(damaged)?).await
    }
}

impl Decryptor {
    pub(crate) fn new(admin: Admin<Latest>, tenant: Option<&str>) -> Self {
        Self {
            source: KeySource::Cluster(admin.timeout(DATA_KEY_TIMEOUT)),
            tenant: tenant.map(str::to_owned),
            keys: Mutex::default(),
        }
    }

    /// Creates a decryptor that needs no cluster.
    pub(crate) fn of_files(files: Arc<KeyFiles>, tenant: Option<&str>) -> Self {
        Self { source: KeySource::Files(files), tenant: tenant.map(str::to_owned), keys: Mutex::default() }
    }

    /// Returns whether this decryptor belongs to the given tenant.
    pub(crate) fn is_of(&self, tenant: Option<&str>) -> bool {
        tenant == self.tenant.as_deref()
    }

    async fn key(&self, sealed_key: &Bytes) -> Result<DataKey> {
        if let Some(known) = self.keys.lock().get(sealed_key) {
            return Ok(known.clone());
        }
        let tenant = self.tenant.as_deref();
        let doing = || format!("decrypt the files of {}", owner(tenant));
        let key = match &self.source {
            KeySource::Cluster(admin) => {
                let tenant = tenant.unwrap_or_default().to_owned();
                let response = admin.open_data_key(OpenDataKeyRequest { tenant, sealed_key: sealed_key.clone() }).await;
                Some(response.map_err(|error| open_failure(doing(), error))?.key)
            }
            KeySource::Files(files) => files.open_data_key(tenant, sealed_key)?,
        };
        let key = key.and_then(|key| DataKey::new(&key, sealed_key.clone()));
        let key = key.ok_or_else(|| BackupError::damaged(format!("{}: the data key is invalid", doing())))?;
        self.keys.lock().insert(sealed_key.clone(), key.clone());
        Ok(key)
    }
}

fn open_failure(doing: String, error: kv_client::Error) -> BackupError {
    match error.service() {
        // A refusal is not a cluster failure, and its message has the reason.
        Some(refusal) if matches!(refusal.latest().error, ServiceError::Refused { .. }) => {
            BackupError::refused(format!("{doing}: {}", refusal.latest().error), "")
        }
        Some(_) | None => BackupError::cluster(doing, error),
    }
}

/// Decrypts a file if it is encrypted. All files of an encrypted tenant must be, while the archive of another keyspace
/// follows the switches of `encrypt_at_rest`.
pub(crate) async fn decrypted(decryptor: Option<&Decryptor>, name: &str, part: Part) -> Result<Part> {
    let damaged = |why: &str| BackupError::damaged(format!("{name} {why}"));
    match (decryptor, part.key_header().map(|header| header.wrapped_key.clone())) {
        (None | Some(Decryptor { tenant: None, .. }), None) => Ok(part),
        (Some(decryptor), Some(sealed_key)) => {
            let key = decryptor.key(&sealed_key).await?;
            part.decrypt(name, &key).map_err(damaged)
        }
        (Some(_), None) => Err(damaged("is not encrypted, but the files of its keyspace are")),
        (None, Some(_)) => Err(damaged("is encrypted, but the files of its keyspace are not")),
    }
}

#[cfg(test)]
mod tests {
    use kv_client::Client;
    use tokio::time::Instant;

    use super::*;
    use crate::part::PartWriter;

    #[tokio::test(start_paused = true)]
    async fn a_silent_node_gets_a_minute_to_create_or_open_a_data_key() {
        // The kernel accepts the connections, and nothing responds.
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let admin = || Client::builder().endpoints([address.clone()]).build_lazy().unwrap().admin().latest();
        // The client gives up slightly early if the pause before another attempt would pass the deadline.
        let expected = 55..=60;

        let start = Instant::now();
        let error = WriteKeys::create(&admin(), Some("acme")).await.err().unwrap();
        assert!(expected.contains(&start.elapsed().as_secs()), "after {:?}: {error}", start.elapsed());

        let start = Instant::now();
        let error = Decryptor::new(admin(), None).key(&Bytes::from_static(b"wrapped")).await.err().unwrap();
        assert!(expected.contains(&start.elapsed().as_secs()), "after {:?}: {error}", start.elapsed());
    }

    #[test]
    fn a_keyspace_of_an_unknown_tenant_is_refused_instead_of_copied_in_plaintext() {
        let tenant = |tenant_id, is_sealed| Tenant { tenant_id, name: "acme".into(), is_sealed, ..Tenant::default() };
        let tenants = [tenant(1, true), tenant(2, false)];
        let of = |tenant_id| encrypting_tenant(&Keyspace { tenant_id, ..Keyspace::default() }, &tenants);
        assert_eq!([of(0).unwrap(), of(1).unwrap(), of(2).unwrap()], [None, Some("acme".to_owned()), None]);
        assert!(matches!(of(3), Err(BackupError::Refused { .. })));
    }

    #[tokio::test]
    async fn a_plaintext_file_is_refused_only_among_the_files_of_an_encrypted_tenant() {
        let (file, _) = PartWriter::new().finish(Bytes::new());
        let of_cluster = Decryptor::of_files(Arc::default(), None);
        assert!(decrypted(Some(&of_cluster), "part", Part::read(&file).unwrap()).await.is_ok());
        let of_tenant = Decryptor::of_files(Arc::default(), Some("acme"));
        let error = decrypted(Some(&of_tenant), "part", Part::read(&file).unwrap()).await.unwrap_err();
        assert!(error.to_string().contains("part is not encrypted"), "{error}");
    }
}
