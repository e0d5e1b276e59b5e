//! A store of encryption keys: a file in the data directory, in which each key is wrapped with the cluster secrets
//! (envelope encryption). Each key has an owner, which the file and the RPCs encode as a `tenant_id`:
//!
//! | file | owner | keys |
//! |---|---|---|
//! | `tenant-keys` | a tenant's id | the tenant's keys |
//! | `tenant-keys` | [`kv_keys::backup_key::OWNER`] | the cluster's backup keys |
//! | `storage-keys` | a generation | the node's storage key of that generation |
//!
//! Invariants: a stored key is durable; a dropped key remains in no file of this node; a secret that opened the file
//! still opens it until [`KeyStore::retire_secrets`].
//!
//! Not here: which keys should exist (`catalog`); distributing keys between nodes (`services::peer`); the file's
//! content (`wrapping`).

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use arc_swap::ArcSwap;
use kv_keys::key::EncryptionKey;
use kv_net::tls::secret::ClusterSecret;
use kv_node_base::data_path::DataPath;
use kv_node_base::identity::{IdentityError, read_if_there, write_atomically};
use kv_proto::pb::raft::v1::TenantKey;
use parking_lot::Mutex;

use super::wrapping::{KEY_BYTES, KeyName, Keys, WrappedKeys};
use crate::security::tenants::cipher::TenantCipher;

/// Why a key file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum KeyStoreError {
    /// Reading or writing failed.
    #[error(transparent)]
    File(#[from] IdentityError),
    /// The file is not a list of keys.
    #[error("{0} is damaged, so its encryption keys cannot be read: restore the file, or replace this node")]
    Damaged(PathBuf),
    /// The file was encrypted with another cluster secret.
    #[error(
        "{0} cannot be decrypted with the cluster secret: if the secret was rotated, keep the old one in the \
     secret file too"
    )]
    OtherSecret(PathBuf),
    /// The file holds keys, but the node was started without a cluster secret.
    #[error("{0} is encrypted with the cluster secret: set cluster_secret_file")]
    MissingSecret(PathBuf),
    /// The node has no cluster secret to wrap the keys with.
    #[error("this node has no cluster secret, so it cannot store encryption keys: set cluster_secret_file")]
    NoSecret,
}

/// The encryption keys of one key file.
pub struct KeyStore {
    file: DataPath,
    keys: ArcSwap<Keys>,
    /// This lock also serializes changes to the keys.
    stored: Mutex<Stored>,
    /// Cached ciphers by keyspace id.
    ciphers: Mutex<BTreeMap<u32, CachedCipher>>,
}

/// The state of the file.
#[derive(Default)]
struct Stored {
    content: WrappedKeys,
    /// The secrets of the last change, each of which wraps all keys.
    secrets: Vec<ClusterSecret>,
    /// Whether other secrets wrap keys too.
    has_removed_secrets: bool,
}

/// A cached cipher, with the keys that it was built from.
struct CachedCipher {
    key_ids: Vec<u32>,
    keys: Arc<Keys>,
    cipher: Arc<TenantCipher>,
}

impl KeyStore {
    /// Loads the keys from `file`, if it exists.
    pub fn open(file: impl Into<DataPath>, secrets: &[ClusterSecret]) -> Result<Self, KeyStoreError> {
        let file: DataPath = file.into();
        let name = || file.name().to_owned();
        let content = WrappedKeys::decode(&read_if_there(&file)?.unwrap_or_default());
        let content = content.ok_or_else(|| KeyStoreError::Damaged(name()))?;
        let unreadable = if secrets.is_empty() { KeyStoreError::MissingSecret } else { KeyStoreError::OtherSecret };
        let keys = ArcSwap::from_pointee(content.open(secrets).ok_or_else(|| unreadable(name()))?);
        Ok(Self { file, keys, stored: Mutex::new(Stored { content, ..Stored::default() }), ciphers: Mutex::default() })
    }

    /// Wraps the keys with each of these secrets, in addition to the earlier ones.
    pub fn follow(&self, secrets: &[ClusterSecret]) -> Result<(), KeyStoreError> {
        self.change(secrets, |_| ())
    }

    /// Returns whether a secret that has left the secret file still opens the keys.
    #[must_use]
    pub fn has_removed_secrets(&self) -> bool {
        self.stored.lock().has_removed_secrets
    }

    /// Ends a rotation: from now on only the `confirmed` secrets open the file. Does nothing if the node's secrets have
    /// changed since they were confirmed.
    pub fn retire_secrets(&self, confirmed: &[ClusterSecret]) -> Result<(), KeyStoreError> {
        let mut stored = self.stored.lock();
        if stored.has_removed_secrets && stored.secrets == confirmed {
            let content = WrappedKeys::new(&self.keys.load(), confirmed).ok_or(KeyStoreError::NoSecret)?;
            write_atomically(&self.file, &content.encode())?;
            (stored.content, stored.has_removed_secrets) = (content, false);
        }
        Ok(())
    }

    /// Stores keys durably.
    pub fn keep(&self, new: &[TenantKey], secrets: &[ClusterSecret]) -> Result<(), KeyStoreError> {
        self.change(secrets, |keys| {
            for TenantKey { tenant_id, key_id, key } in new {
                if let Ok(key) = <[u8; KEY_BYTES]>::try_from(key.as_ref()) {
                    keys.entry(KeyName { owner: *tenant_id, id: *key_id }).or_insert(key);
                }
            }
        })
    }

    /// Destroys all keys of an owner.
    pub fn drop_owner(&self, owner: u64, secrets: &[ClusterSecret]) -> Result<(), KeyStoreError> {
        self.change(secrets, |keys| keys.retain(|name, _| name.owner != owner))
    }

    /// Applies `edit` to the file first, then to the keys in memory.
    fn change(&self, secrets: &[ClusterSecret], edit: impl FnOnce(&mut Keys)) -> Result<(), KeyStoreError> {
        let mut stored = self.stored.lock();
        let before = self.keys.load_full();
        let mut keys = Keys::clone(&before);
        edit(&mut keys);
        if keys == *before && stored.secrets == secrets {
            return Ok(());
        }
        let mut content = WrappedKeys::new(&keys, secrets).ok_or(KeyStoreError::NoSecret)?;
        let has_removed_secrets = content.carry_over(&stored.content, &keys);
        if content != stored.content {
            write_atomically(&self.file, &content.encode())?;
        }
        *stored = Stored { content, secrets: secrets.to_vec(), has_removed_secrets };
        self.keys.store(Arc::new(keys));
        // Cached ciphers may contain dropped keys.
        self.ciphers.lock().clear();
        Ok(())
    }

    /// Returns an owner's keys in plaintext. Send them only to another node, over TLS.
    #[must_use]
    pub fn of_owner(&self, owner: u64) -> Vec<TenantKey> {
        let keys = self.keys.load();
        let own = keys.iter().filter(|(name, _)| name.owner == owner);
        own.map(|(name, key)| TenantKey { tenant_id: owner, key_id: name.id, key: key.to_vec().into() }).collect()
    }

    /// Returns whether this node has all the given keys of an owner.
    #[must_use]
    pub fn has(&self, owner: u64, ids: &[u32]) -> bool {
        let keys = self.keys.load();
        ids.iter().all(|id| keys.contains_key(&KeyName { owner, id: *id }))
    }

    /// Returns the owners that have keys in this store.
    #[must_use]
    pub fn owners(&self) -> BTreeSet<u64> {
        self.keys.load().keys().map(|name| name.owner).collect()
    }

    /// Returns a keyspace's cipher, which encrypts with the last of `key_ids`. Returns `None` while this node lacks any
    /// of those keys.
    #[must_use]
    pub fn cipher(&self, owner: u64, key_ids: &[u32], keyspace: u32) -> Option<Arc<TenantCipher>> {
        let keys = self.keys.load_full();
        let mut ciphers = self.ciphers.lock();
        let cached =
            ciphers.get(&keyspace).filter(|cached| cached.key_ids == key_ids && Arc::ptr_eq(&cached.keys, &keys));
        if let Some(cached) = cached {
            return Some(Arc::clone(&cached.cipher));
        }
        let cipher = Arc::new(make_cipher(&keys, owner, key_ids, keyspace)?);
        let cached = CachedCipher { key_ids: key_ids.to_vec(), keys: Arc::clone(&keys), cipher: Arc::clone(&cipher) };
        ciphers.insert(keyspace, cached);
        Some(cipher)
    }

    /// Returns the cipher that wraps the data keys of files with the last of `key_ids`. Returns `None` while this node
    /// lacks any of those keys.
    #[must_use]
    pub fn data_key_cipher(&self, owner: u64, key_ids: &[u32]) -> Option<TenantCipher> {
        make_cipher(&self.keys.load(), owner, key_ids, 0)
    }
}

fn make_cipher(keys: &Keys, owner: u64, key_ids: &[u32], keyspace: u32) -> Option<TenantCipher> {
    let in_use = *key_ids.last()?;
    let name = |id| KeyName { owner, id };
    if !key_ids.iter().all(|id| keys.contains_key(&name(*id))) {
        return None;
    }
    // Include every local key, because another node may already encrypt with the next one.
    let others = keys.range(name(0)..=name(u32::MAX)).map(|(name, _)| name.id).filter(|id| *id != in_use);
    let ready = others.chain([in_use]).map(|id| EncryptionKey::new(id, keys.get(&name(id))?));
    Some(TenantCipher::new(keyspace, ready.collect::<Option<_>>()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_survive_a_restart_and_a_new_secret_until_they_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("tenant-keys");
        let (old, new) = (ClusterSecret::generate().unwrap(), ClusterSecret::generate().unwrap());
        let key_store = KeyStore::open(file.clone(), &[]).unwrap();
        let key = |tenant_id, byte| TenantKey { tenant_id, key_id: 1, key: vec![byte; 32].into() };
        assert!(matches!(key_store.keep(&[key(7, 5)], &[]), Err(KeyStoreError::NoSecret)));
        key_store.keep(&[key(7, 5), key(8, 6)], std::slice::from_ref(&old)).unwrap();
        let stored = std::fs::read(&file).unwrap();
        assert!(!stored.windows(32).any(|window| window == [5; 32]));
        assert!(matches!(KeyStore::open(file.clone(), std::slice::from_ref(&new)), Err(KeyStoreError::OtherSecret(_))));
        let key_store = KeyStore::open(file.clone(), &[new.clone(), old]).unwrap();
        key_store.follow(std::slice::from_ref(&new)).unwrap();
        assert!(KeyStore::open(file.clone(), std::slice::from_ref(&new)).unwrap().has(8, &[1]));
        assert!(key_store.has(7, &[1]) && !key_store.has(7, &[1, 2]) && key_store.cipher(7, &[1], 3).is_some());
        assert_eq!(key_store.owners(), BTreeSet::from([7, 8]));
        key_store.drop_owner(7, std::slice::from_ref(&new)).unwrap();
        assert!(key_store.cipher(7, &[1], 3).is_none());
        let key_store = KeyStore::open(file, &[new]).unwrap();
        assert!(!key_store.has(7, &[1]) && key_store.has(8, &[1]));
    }

    #[test]
    fn a_removed_secret_decrypts_the_keys_until_the_rotation_is_confirmed() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("tenant-keys");
        let [old, new] = [(); 2].map(|()| [ClusterSecret::generate().unwrap()]);
        let both = [new[0].clone(), old[0].clone()];
        let open = |secrets: &[ClusterSecret]| KeyStore::open(file.clone(), secrets);
        let key = |tenant_id| TenantKey { tenant_id, key_id: 1, key: vec![5; 32].into() };
        let store = open(&old).unwrap();
        store.keep(&[key(7)], &old).unwrap();
        store.keep(&[key(8), key(9)], &both).unwrap();
        assert!(!store.has_removed_secrets() && open(&old).is_ok() && open(&new).is_ok());

        let restarted = open(&new).unwrap();
        restarted.drop_owner(9, &new).unwrap();
        restarted.retire_secrets(&both).unwrap();
        assert!(restarted.has_removed_secrets());
        assert_eq!(open(&old).unwrap().owners(), BTreeSet::from([7, 8]));

        restarted.retire_secrets(&new).unwrap();
        assert!(matches!(open(&old), Err(KeyStoreError::OtherSecret(_))) && !restarted.has_removed_secrets());
        assert_eq!(open(&new).unwrap().owners(), BTreeSet::from([7, 8]));
    }

    #[test]
    fn a_damaged_file_is_refused_by_name_but_a_file_without_keys_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("tenant-keys");
        let secret = [ClusterSecret::generate().unwrap()];
        let open = || KeyStore::open(file.clone(), &secret);
        let key_store = open().unwrap();
        key_store.keep(&[TenantKey { tenant_id: 7, key_id: 1, key: vec![5; 32].into() }], &secret).unwrap();
        let intact = std::fs::read(&file).unwrap();
        let truncated = (1..intact.len()).map(|length| intact[..length].to_vec());
        let flipped = (0..intact.len() * 8).map(|bit| {
            let mut bytes = intact.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            bytes
        });
        for damaged in truncated.chain(flipped) {
            std::fs::write(&file, &damaged).unwrap();
            assert!(open().is_err_and(|error| error.to_string().contains("tenant-keys")), "{damaged:?}");
        }
        key_store.drop_owner(7, &secret).unwrap();
        assert!(open().unwrap().owners().is_empty());
    }

    #[test]
    fn a_value_encrypted_with_a_key_that_is_not_yet_active_decrypts_and_compares() {
        let dir = tempfile::tempdir().unwrap();
        let secret = [ClusterSecret::generate().unwrap()];
        let key_store = KeyStore::open(dir.path().join("tenant-keys"), &secret).unwrap();
        let key = |key_id, byte| TenantKey { tenant_id: 7, key_id, key: vec![byte; 32].into() };
        key_store.keep(&[key(5, 5)], &secret).unwrap();
        let before = key_store.cipher(7, &[5], 3).unwrap();
        key_store.keep(&[key(2, 6)], &secret).unwrap();
        let (behind, ahead) = (key_store.cipher(7, &[5], 3).unwrap(), key_store.cipher(7, &[5, 2], 3).unwrap());
        let encrypted = ahead.encrypt(b"a", b"x").unwrap();
        assert_eq!(
            (before.decrypt(b"a", &encrypted), behind.decrypt(b"a", &encrypted).as_deref()),
            (None, Some(&b"x"[..]))
        );
        assert_eq!(behind.encrypt(b"a", b"x"), before.encrypt(b"a", b"x"));
        let mark = kv_raft::command::encrypted_fingerprint(&encrypted).unwrap();
        assert!(behind.marks(b"a", b"x").unwrap().chunks(mark.len()).any(|one| one == mark));
    }
}
