//! Encryption at rest for a tenant's values, so that Raft logs, tables, snapshots and backups contain none in
//! plaintext. Does no I/O.
//!
//! A value is encrypted with its keyspace and key as associated data.
//!
//! Invariants: encryption is deterministic per key, so conditions can compare ciphertexts; the same value under two
//! keys has different ciphertexts.
//!
//! Not here: storing tenant keys (`security::keys`); the format of a ciphertext (kv-keys).

use bytes::Bytes;
pub use kv_keys::key::ENCRYPTION_OVERHEAD_BYTES;
use kv_keys::key::{EncryptionKey, key_id};
use kv_proto::limits::ENTRY_OVERHEAD_BYTES;
use kv_raft::command::encrypted_fingerprint;

const _: () = assert!(
    ENCRYPTION_OVERHEAD_BYTES <= ENTRY_OVERHEAD_BYTES,
    "code that fills a batch leaves this much room for each value"
);

/// Encrypts and decrypts the values of one keyspace.
pub struct TenantCipher {
    keyspace: u32,
    /// The tenant's keys, with the active key last.
    keys: Vec<EncryptionKey>,
}

impl TenantCipher {
    /// Creates a cipher from a tenant's keys, oldest first.
    #[must_use]
    pub fn new(keyspace: u32, keys: Vec<EncryptionKey>) -> Self {
        Self { keyspace, keys }
    }

    /// Returns the associated data of a value, so that a ciphertext copied to another key fails to decrypt.
    fn associated_data(&self, key: &[u8]) -> Vec<u8> {
        [&self.keyspace.to_be_bytes(), key].concat()
    }

    /// Encrypts a value with the active key. Returns `None` if there is none.
    #[must_use]
    pub fn encrypt(&self, key: &[u8], value: &[u8]) -> Option<Bytes> {
        self.keys.last()?.encrypt(&self.associated_data(key), value)
    }

    /// Wraps the data key of a file with the active key.
    #[must_use]
    pub fn wrap_data_key(&self, key: &[u8]) -> Option<Bytes> {
        self.keys.last()?.wrap_data_key(key)
    }

    /// Unwraps a data key. Returns `None` if its wrapping key is unavailable.
    #[must_use]
    pub fn open_data_key(&self, encrypted: &[u8]) -> Option<Bytes> {
        self.encrypted_by(encrypted)?.open_data_key(encrypted)
    }

    /// Returns the marks that identify a value's ciphertext in a condition, one for each of the tenant's keys.
    #[must_use]
    pub fn marks(&self, key: &[u8], value: &[u8]) -> Option<Bytes> {
        let associated_data = self.associated_data(key);
        let marks = self.keys.iter().map(|own| encrypted_fingerprint(&own.encrypt(&associated_data, value)?));
        marks.collect::<Option<Vec<_>>>().map(|marks| marks.concat().into())
    }

    /// Decrypts a value. Returns `None` if it was not encrypted for `key`, or its tenant key is unavailable.
    #[must_use]
    pub fn decrypt(&self, key: &[u8], encrypted: &[u8]) -> Option<Bytes> {
        self.encrypted_by(encrypted)?.decrypt(&self.associated_data(key), encrypted)
    }

    /// Returns whether a value names a key that this cipher lacks, such as that of a later rotation.
    #[must_use]
    pub fn lacks_key_of(&self, encrypted: &[u8]) -> bool {
        key_id(encrypted).is_some() && self.encrypted_by(encrypted).is_none()
    }

    fn encrypted_by(&self, encrypted: &[u8]) -> Option<&EncryptionKey> {
        let id = key_id(encrypted)?;
        self.keys.iter().find(|own| own.id() == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cipher(keyspace: u32, ids: &[u32]) -> TenantCipher {
        TenantCipher::new(
            keyspace,
            ids.iter().map(|id| EncryptionKey::new(*id, &[u8::try_from(*id).unwrap(); 32]).unwrap()).collect(),
        )
    }

    #[test]
    fn a_value_decrypts_only_under_its_own_key_and_keyspace() {
        let own = cipher(3, &[1]);
        let encrypted = own.encrypt(b"a", b"secret").unwrap();
        assert_eq!(encrypted.len(), b"secret".len() + ENCRYPTION_OVERHEAD_BYTES);
        assert!(!encrypted.windows(6).any(|window| window == b"secret"));
        assert_eq!(own.decrypt(b"a", &encrypted).as_deref(), Some(&b"secret"[..]));
        assert_eq!(own.encrypt(b"a", b"secret").unwrap(), encrypted, "conditions compare bytes");
        assert_ne!(own.encrypt(b"b", b"secret").unwrap(), encrypted);
        assert_eq!(own.decrypt(b"b", &encrypted), None);
        assert_eq!(cipher(4, &[1]).decrypt(b"a", &encrypted), None);
        assert_eq!(cipher(3, &[2]).decrypt(b"a", &encrypted), None);
        assert_eq!(own.decrypt(b"a", b"sec"), None);
        assert!(cipher(3, &[2]).lacks_key_of(&encrypted));
        assert!(!own.lacks_key_of(&encrypted) && !own.lacks_key_of(b"sec"));
    }

    #[test]
    fn a_data_key_unwraps_with_the_tenant_keys_and_never_as_a_value() {
        let encrypted = cipher(0, &[1]).wrap_data_key(&[7; 32]).unwrap();
        assert_eq!(cipher(0, &[2, 1, 3]).open_data_key(&encrypted).as_deref(), Some(&[7; 32][..]));
        assert_eq!(cipher(0, &[2]).open_data_key(&encrypted), None);
        let value = cipher(0, &[1]).encrypt(b"", &[7; 32]).unwrap();
        assert_eq!((cipher(0, &[1]).open_data_key(&value), cipher(0, &[1]).decrypt(b"", &encrypted)), (None, None));
    }

    #[test]
    fn a_value_encrypted_with_an_earlier_key_still_decrypts_and_compares() {
        let (before, after) = (cipher(3, &[1]), cipher(3, &[1, 2]));
        let (old, new) = (before.encrypt(b"a", b"").unwrap(), after.encrypt(b"a", b"").unwrap());
        assert_ne!(old, new);
        assert_eq!((after.decrypt(b"a", &old), after.decrypt(b"a", &new)), (Some(Bytes::new()), Some(Bytes::new())));
        let marks = [encrypted_fingerprint(&old).unwrap(), encrypted_fingerprint(&new).unwrap()];
        assert_eq!(after.marks(b"a", b"").unwrap(), marks.concat());
        assert_ne!(after.marks(b"a", b"x").unwrap(), marks.concat());
    }
}
