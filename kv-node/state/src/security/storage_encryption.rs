//! The storage keys with which this node encrypts its files while `encrypt_at_rest` is on.
//!
//! The node has one random key for each generation that the catalog has named, in a key store of its own. The engines
//! encrypt their files themselves. The cached catalog is encrypted here:
//!
//! ```text
//! "kvcipher" | key id (4) | salt (32) | AES-256-GCM-SIV ciphertext | CRC32C of all that (4)
//! ```
//!
//! Invariants: a key is durable before a file uses it; the node switches keys before it acts on the catalog that asks
//! for the switch.
//!
//! Not here: rewriting old files (`node::reencryption`); the keys of backups (`backup_keys`).

use std::io;
use std::num::NonZeroU32;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use kv_node_base::config::{Config, live};
use kv_node_base::data_path::DataPath;
use kv_node_catalog::cache_file::CatalogCipher;
use kv_proto::levels::{ENCRYPTION_AT_REST, of_catalog};
use kv_proto::pb::admin::v1::{Catalog, EncryptionStatus};
use kv_proto::pb::raft::v1::TenantKey;
use kv_raft::encryption::{Key, KeyId, StorageKeys};
use kv_raft::storage::Storage;
use parking_lot::Mutex;

use super::keyring::Keyring;
use super::keys::store::{KeyStore, KeyStoreError};

/// The file of the storage keys in the data directory.
pub const KEY_FILE: &str = "storage-keys";

const MAGIC: &[u8] = b"kvcipher";
const SALT_BYTES: usize = 32;

/// Why the node cannot encrypt its files.
#[derive(Debug, thiserror::Error)]
pub enum EncryptionError {
    /// The key file cannot be read, decrypted or written.
    #[error(transparent)]
    KeyStore(#[from] KeyStoreError),
    /// Nodes of the cluster may still be downgraded to a build that cannot read encrypted files.
    #[error(
        "encrypt_at_rest requires feature level {ENCRYPTION_AT_REST}, but the cluster is at {0}: start without it, and \
         run `kvctl upgrade finish` once every node runs this build"
    )]
    Level(u32),
}

/// The state that the node's files should reach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EncryptionTarget {
    /// The generation and id of the key for new files; `None` for plaintext.
    pub key: Option<(u64, KeyId)>,
    /// Counts the switches, so that a measurement is void even after a switch away and back.
    switches: u64,
}

/// The storage keys of one node.
pub struct StorageEncryption {
    config: Arc<Config>,
    keyring: Arc<Keyring>,
    /// The owner of a key is its generation.
    store: KeyStore,
    keys: StorageKeys,
    /// Held while the set of keys changes, which waits for the disk.
    changing: Mutex<()>,
    progress: Mutex<(EncryptionTarget, EncryptionStatus)>,
}

impl StorageEncryption {
    /// Loads the keys, and writes nothing. The newest key is active until a catalog says otherwise.
    pub fn open(directory: &DataPath, config: &Arc<Config>, keyring: &Arc<Keyring>) -> Result<Self, EncryptionError> {
        let encryption = Self {
            config: Arc::clone(config),
            keyring: Arc::clone(keyring),
            store: KeyStore::open(directory.join(KEY_FILE), &keyring.secrets())?,
            keys: StorageKeys::default(),
            changing: Mutex::default(),
            progress: Mutex::default(),
        };
        encryption.activate(encryption.store.owners().last().copied())?;
        Ok(encryption)
    }

    /// Returns the storage on which to open the engines.
    #[must_use]
    pub fn storage(&self) -> Storage {
        if self.config.is_in_memory() { Storage::Memory } else { Storage::Disk(self.keys.clone()) }
    }

    /// Switches new files to the key that the catalog and the node's configuration ask for. Blocking.
    pub fn follow(&self, catalog: &Catalog) -> Result<(), EncryptionError> {
        let is_enabled = live::apply(&self.config, &catalog.settings).encrypt_at_rest;
        if catalog.cluster_id.is_empty() {
            // The catalog is unknown, so encryption may begin but must not end.
            return if is_enabled && !self.is_enabled() { self.activate(Some(0)) } else { Ok(()) };
        }
        let (level, next_level) = of_catalog(catalog.feature_level, catalog.next_feature_level);
        if is_enabled && next_level < ENCRYPTION_AT_REST {
            return Err(EncryptionError::Level(level));
        }
        self.activate(is_enabled.then_some(catalog.storage_key_generation))
    }

    fn activate(&self, generation: Option<u64>) -> Result<(), EncryptionError> {
        let _alone = self.changing.lock();
        let key = generation.map(|generation| self.key_of(generation).map(|id| (generation, id))).transpose()?;
        let before = self.target();
        if key != before.key {
            self.publish_keys(key);
            let status = EncryptionStatus {
                is_enabled: key.is_some(),
                key_generation: generation.unwrap_or_default(),
                ..EncryptionStatus::default()
            };
            *self.progress.lock() = (EncryptionTarget { key, switches: before.switches + 1 }, status);
        }
        Ok(())
    }

    /// Returns the id of a generation's key, which it creates if necessary.
    fn key_of(&self, generation: u64) -> Result<KeyId, KeyStoreError> {
        if let Some(key) = self.store.of_owner(generation).first() {
            return Ok(key.key_id);
        }
        // With random ids, another node's key file lacks a file's key instead of decrypting the file wrongly.
        let key_id = loop {
            let id = rand::random::<NonZeroU32>().get();
            if self.stored_keys().all(|key| key.key_id != id) {
                break id;
            }
        };
        let key = TenantKey { tenant_id: generation, key_id, key: rand::random::<Key>().to_vec().into() };
        self.store.keep(&[key], &self.keyring.secrets())?;
        Ok(key_id)
    }

    fn stored_keys(&self) -> impl Iterator<Item = TenantKey> {
        self.store.owners().into_iter().flat_map(|generation| self.store.of_owner(generation))
    }

    fn publish_keys(&self, active: Option<(u64, KeyId)>) {
        let keys = self.stored_keys().filter_map(|key| Some((key.key_id, Key::try_from(key.key.as_ref()).ok()?)));
        self.keys.set(keys.collect(), active.map(|(_, id)| id));
    }

    /// Returns the store of the storage keys, so that it can follow a rotation of the cluster secret.
    #[must_use]
    pub fn key_store(&self) -> &KeyStore {
        &self.store
    }

    /// Returns whether new files are encrypted.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.keys.active().is_some()
    }

    /// Returns the state that the node's files should reach.
    #[must_use]
    pub fn target(&self) -> EncryptionTarget {
        self.progress.lock().0
    }

    /// Returns the progress; `None` if the node has no storage key.
    #[must_use]
    pub fn status(&self) -> Option<EncryptionStatus> {
        (!self.store.owners().is_empty()).then(|| self.progress.lock().1.clone())
    }

    /// Updates the progress, unless the target has changed.
    pub fn report(&self, target: EncryptionTarget, update: impl FnOnce(&mut EncryptionStatus)) {
        let (current, status) = &mut *self.progress.lock();
        if *current == target {
            update(status);
        }
    }

    /// Destroys all keys but the target's, which all files must use. Returns false, and destroys nothing, if the target
    /// has changed. Blocking.
    pub fn destroy_old_keys(&self, target: EncryptionTarget) -> Result<bool, KeyStoreError> {
        let _alone = self.changing.lock();
        if self.target() != target {
            return Ok(false);
        }
        let active = target.key.map(|(generation, _)| generation);
        for generation in self.store.owners().into_iter().filter(|generation| Some(*generation) != active) {
            self.store.drop_owner(generation, &self.keyring.secrets())?;
        }
        self.publish_keys(target.key);
        Ok(true)
    }

    /// Returns the key of one file. The salt makes it single-use, so the nonce is fixed.
    fn file_key(&self, id: KeyId, salt: &[u8]) -> io::Result<(LessSafeKey, Nonce)> {
        let key = self.keys.derive(id, salt).map_err(|_| {
            io::Error::other(format!(
                "its storage key {id} is not in the file {KEY_FILE}: put this node's file back, or keep this \
                 data directory and start the node with an empty one; nothing was changed"
            ))
        })?;
        let key = UnboundKey::new(&AES_256_GCM_SIV, &key).map_err(io::Error::other)?;
        Ok((LessSafeKey::new(key), Nonce::assume_unique_for_key([0; 12])))
    }
}

impl CatalogCipher for StorageEncryption {
    fn prepare(&self, catalog: &Catalog) -> io::Result<()> {
        self.follow(catalog).map_err(io::Error::other)
    }

    fn encrypt(&self, mut content: Vec<u8>) -> io::Result<Vec<u8>> {
        let Some(id) = self.keys.active() else { return Ok(content) };
        let salt: [u8; SALT_BYTES] = rand::random();
        let (key, nonce) = self.file_key(id, &salt)?;
        key.seal_in_place_append_tag(nonce, Aad::empty(), &mut content).map_err(io::Error::other)?;
        let mut file = [MAGIC, &id.to_be_bytes(), &salt, &content].concat();
        file.extend(crc32c::crc32c(&file).to_be_bytes());
        Ok(file)
    }

    fn decrypt(&self, file: Vec<u8>) -> io::Result<Vec<u8>> {
        let Some((id, salt, ciphertext)) = parse(&file) else { return Ok(file) };
        let (key, nonce) = self.file_key(id, salt)?;
        let mut ciphertext = ciphertext.to_vec();
        let content = key.open_in_place(nonce, Aad::empty(), &mut ciphertext);
        Ok(content.map_err(|_| io::Error::other("it was modified: delete it, and the node fetches it again"))?.to_vec())
    }
}

/// Returns the key id, salt and ciphertext of an intact encrypted file. The checksum distinguishes damage from
/// a missing key.
fn parse(file: &[u8]) -> Option<(KeyId, &[u8], &[u8])> {
    let (checked, checksum) = file.split_last_chunk()?;
    let (id, rest) = checked.strip_prefix(MAGIC)?.split_first_chunk()?;
    let (salt, ciphertext) = rest.split_at_checked(SALT_BYTES)?;
    (crc32c::crc32c(checked) == u32::from_be_bytes(*checksum)).then_some((KeyId::from_be_bytes(*id), salt, ciphertext))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use kv_net::tls::secret::ClusterSecret;

    use super::*;

    fn open(directory: &Path) -> StorageEncryption {
        let cluster_secret_file = directory.join("secret");
        if !cluster_secret_file.exists() {
            std::fs::write(&cluster_secret_file, ClusterSecret::generate().unwrap().reveal()).unwrap();
        }
        let config = Arc::new(Config { cluster_secret_file, data_dir: directory.to_owned(), ..Config::default() });
        StorageEncryption::open(&directory.into(), &config, &Arc::new(Keyring::open(&config).unwrap())).unwrap()
    }

    fn catalog(storage_key_generation: u64) -> Catalog {
        Catalog {
            cluster_id: "c".to_owned(),
            feature_level: ENCRYPTION_AT_REST,
            settings: vec![live::encryption_enabled()],
            storage_key_generation,
            ..Catalog::default()
        }
    }

    #[test]
    fn a_restart_without_a_catalog_encrypts_with_the_newest_key() {
        let directory = tempfile::tempdir().unwrap();
        let encryption = open(directory.path());
        encryption.follow(&catalog(0)).unwrap();
        let file = encryption.encrypt(b"split key".to_vec()).unwrap();
        encryption.follow(&catalog(1)).unwrap();
        let restarted = open(directory.path());
        restarted.follow(&Catalog::default()).unwrap();
        assert_eq!(restarted.target().key, encryption.target().key);
        assert_eq!(restarted.decrypt(file).unwrap(), b"split key");
    }

    #[test]
    fn a_measurement_from_before_a_switch_destroys_no_key() {
        let directory = tempfile::tempdir().unwrap();
        let encryption = open(directory.path());
        encryption.follow(&catalog(0)).unwrap();
        let measured = encryption.target();
        encryption.follow(&catalog(1)).unwrap();
        let file = encryption.encrypt(b"split key".to_vec()).unwrap();
        encryption.follow(&catalog(0)).unwrap();
        assert!(!encryption.destroy_old_keys(measured).unwrap());
        assert!(encryption.decrypt(file.clone()).is_ok());
        assert!(encryption.destroy_old_keys(encryption.target()).unwrap());
        assert!(open(directory.path()).decrypt(file).unwrap_err().to_string().contains(KEY_FILE));
    }

    #[test]
    fn an_older_feature_level_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let older = Catalog { feature_level: ENCRYPTION_AT_REST - 1, ..catalog(0) };
        assert!(matches!(open(directory.path()).follow(&older), Err(EncryptionError::Level(_))));
        assert!(!directory.path().join(KEY_FILE).exists());
    }
}
