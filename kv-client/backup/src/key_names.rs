//! Encrypts the key names in a backup's metadata: shard boundaries in plans and watch positions, and scan cursors in
//! footers.
//!
//! A resumed backup, an incremental backup and the archiver read them back without the permission to unwrap a data key,
//! so they have keys of their own. A restore does not need them.
//!
//! ```text
//! "kvcipher" | nonce (12) | AES-256-GCM-SIV ciphertext
//! ```
//!
//! Not here: the entries of a file (`cipher`); obtaining keys (`encryption`).

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use bytes::Bytes;

use crate::error::{BackupError, Result};

/// No encoded key, cursor or position begins with these bytes.
const MAGIC: &[u8] = b"kvcipher";

/// The cluster's metadata keys. The default leaves key names in plaintext.
#[derive(Default)]
pub(crate) struct KeyNameCipher {
    /// The current key comes first.
    keys: Vec<LessSafeKey>,
    is_enabled: bool,
}

impl KeyNameCipher {
    /// Returns `None` if a key is invalid, or if encryption is enabled without a key.
    pub(crate) fn new(keys: &[Bytes], is_enabled: bool) -> Option<Self> {
        let keys = keys.iter().map(|key| UnboundKey::new(&AES_256_GCM_SIV, key).ok().map(LessSafeKey::new));
        let keys: Vec<_> = keys.collect::<Option<_>>()?;
        (!is_enabled || !keys.is_empty()).then_some(Self { keys, is_enabled })
    }

    /// Encrypts a field if encryption is enabled. An empty field stays empty, because it marks an end.
    pub(crate) fn encrypt(&self, field: &[u8]) -> Bytes {
        let mut field = field.to_vec();
        let Some(key) = self.keys.first().filter(|_| self.is_enabled && !field.is_empty()) else { return field.into() };
        let nonce: [u8; NONCE_LEN] = rand::random();
        let result = key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::empty(), &mut field);
        result.expect("a field is far below the cipher's size limit");
        [MAGIC, &nonce, &field].concat().into()
    }

    /// Decrypts a field if it is encrypted.
    pub(crate) fn decrypt(&self, field: &[u8]) -> Result<Bytes> {
        let Some((nonce, ciphertext)) = field.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk) else {
            return Ok(Bytes::copy_from_slice(field));
        };
        let open = |key: &LessSafeKey| {
            let mut ciphertext = ciphertext.to_vec();
            let field = key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::empty(), &mut ciphertext).ok()?;
            Some(Bytes::copy_from_slice(field))
        };
        self.keys.iter().find_map(open).ok_or_else(|| {
            let why = "the position to continue from is encrypted, and the node did not send its key";
            BackupError::refused(why, "connect with TLS, and try again in a minute")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_stays_readable_after_a_rotation_and_after_encryption_is_turned_off() {
        let [old, new] = [1_u8, 2].map(|byte| Bytes::from(vec![byte; 32]));
        let enabled = KeyNameCipher::new(std::slice::from_ref(&old), true).unwrap();
        let field = enabled.encrypt(b"user:7");
        assert!(!field.windows(6).any(|window| window == b"user:7"));
        assert!(enabled.encrypt(b"").is_empty());
        let disabled = KeyNameCipher::new(&[new, old], false).unwrap();
        assert_eq!(disabled.decrypt(&field).unwrap(), "user:7");
        assert_eq!(disabled.encrypt(b"user:7"), "user:7");
        assert!(KeyNameCipher::default().decrypt(&field).is_err());
    }
}
