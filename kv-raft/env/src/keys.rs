//! The storage keys of a node, from which each encrypted file derives its own key.
//!
//! Not here: creating, storing and retiring the keys (kv-node, `security`).

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use arc_swap::ArcSwap;
use aws_lc_rs::hmac;

/// Names a storage key in the headers of files.
pub type KeyId = u32;

/// An AES-256 key.
pub type Key = [u8; 32];

/// The total size of files by the key that encrypts them. `None` stands for plaintext.
pub type BytesByKey = BTreeMap<Option<KeyId>, u64>;

/// A file names a storage key that the node does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is encrypted with storage key {0}, which this node does not have")]
pub struct MissingKey(pub KeyId);

/// The keys that decrypt existing files, and the one that encrypts new files. Clones share them.
#[derive(Clone, Default)]
pub struct StorageKeys(Arc<ArcSwap<KeySet>>);

#[derive(Default)]
struct KeySet {
    keys: BTreeMap<KeyId, Key>,
    active: Option<KeyId>,
}

impl StorageKeys {
    /// Replaces the keys. The caller has stored them durably, and keeps every key that a file still needs.
    pub fn set(&self, keys: BTreeMap<KeyId, Key>, active: Option<KeyId>) {
        self.0.store(Arc::new(KeySet { keys, active }));
    }

    /// Returns the key for new files, or `None` if they are written in plaintext.
    #[must_use]
    pub fn active(&self) -> Option<KeyId> {
        self.0.load().active
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.load().keys.is_empty()
    }

    /// Derives the key of one file: the HMAC-SHA-256 of its salt.
    pub fn derive(&self, id: KeyId, salt: &[u8]) -> Result<Key, MissingKey> {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.load().keys.get(&id).ok_or(MissingKey(id))?);
        let mut derived = Key::default();
        derived.copy_from_slice(hmac::sign(&key, salt).as_ref());
        Ok(derived)
    }
}

impl fmt::Debug for StorageKeys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("StorageKeys").field("active", &self.active()).finish_non_exhaustive()
    }
}

impl PartialEq for StorageKeys {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for StorageKeys {}
