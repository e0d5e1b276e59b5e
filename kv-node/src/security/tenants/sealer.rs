//! Encryption at rest for a tenant's values, so that Raft logs, tables, snapshots and backups contain none in
//! plaintext. Does no I/O.
//!
//! A ciphertext is the id of the tenant key (4 bytes, big endian), followed by the AES-256-GCM-SIV encryption of the
//! value, with its keyspace and key as associated data. The data keys of files are wrapped in the same format.
//!
//! Invariants: encryption is deterministic per key, so conditions can compare ciphertexts; the same value under two
//! keys has different ciphertexts.
//!
//! Not here: storing tenant keys (`key_store`).

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use bytes::{BufMut as _, Bytes, BytesMut};
use kv_proto::limits::ENTRY_OVERHEAD_BYTES;
use kv_raft::command::seal_mark;

/// Bytes that encryption adds to a value.
pub const SEAL_BYTES: usize = 20;

const _: () =
    assert!(SEAL_BYTES <= ENTRY_OVERHEAD_BYTES, "code that fills a batch leaves this much room for each value");

const ID_BYTES: usize = 4;
const NONCE_BYTES: usize = 12;

/// Associated data for the data keys of files. It is shorter than that of any value, so the two cannot collide.
const FILES: &[u8] = b"dat";

/// One of a tenant's keys, ready for use.
pub struct SealingKey {
    id: u32,
    cipher: LessSafeKey,
    nonces: hmac::Key,
}

impl SealingKey {
    /// Derives the encryption and nonce keys. Returns `None` if the crypto library rejects them.
    #[must_use]
    pub fn new(id: u32, secret: &[u8; 32]) -> Option<Self> {
        let derive = |purpose: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), purpose);
        let cipher = LessSafeKey::new(UnboundKey::new(&AES_256_GCM_SIV, derive(b"values").as_ref()).ok()?);
        Some(Self { id, cipher, nonces: hmac::Key::new(hmac::HMAC_SHA256, derive(b"nonces").as_ref()) })
    }

    fn nonce(&self, place: &[u8]) -> Option<Nonce> {
        let tag = hmac::sign(&self.nonces, place);
        Nonce::try_assume_unique_for_key(tag.as_ref().get(..NONCE_BYTES)?).ok()
    }

    fn seal(&self, place: &[u8], value: &[u8]) -> Option<Bytes> {
        let mut sealed = BytesMut::with_capacity(value.len() + SEAL_BYTES);
        sealed.put_u32(self.id);
        let mut body = sealed.split_off(ID_BYTES);
        body.put_slice(value);
        let tag = self.cipher.seal_in_place_separate_tag(self.nonce(place)?, Aad::from(place), &mut body).ok()?;
        body.put_slice(tag.as_ref());
        sealed.unsplit(body);
        Some(sealed.freeze())
    }

    fn open(&self, place: &[u8], sealed: &[u8]) -> Option<Bytes> {
        let mut body = BytesMut::from(sealed.get(ID_BYTES..)?);
        let length = self.cipher.open_in_place(self.nonce(place)?, Aad::from(place), &mut body).ok()?.len();
        body.truncate(length);
        Some(body.freeze())
    }
}

/// Encrypts and decrypts the values of one keyspace.
pub struct Sealer {
    keyspace: u32,
    /// The tenant's keys, with the active key last.
    keys: Vec<SealingKey>,
}

impl Sealer {
    /// Creates a cipher from a tenant's keys, oldest first.
    #[must_use]
    pub fn new(keyspace: u32, keys: Vec<SealingKey>) -> Self {
        Self { keyspace, keys }
    }

    /// Returns the associated data of a value, so that a ciphertext copied to another key fails to decrypt.
    fn place(&self, key: &[u8]) -> Vec<u8> {
        [&self.keyspace.to_be_bytes(), key].concat()
    }

    /// Encrypts a value with the active key. Returns `None` if there is none.
    #[must_use]
    pub fn seal(&self, key: &[u8], value: &[u8]) -> Option<Bytes> {
        self.keys.last()?.seal(&self.place(key), value)
    }

    /// Wraps the data key of a file with the active key.
    #[must_use]
    pub fn seal_data_key(&self, key: &[u8]) -> Option<Bytes> {
        self.keys.last()?.seal(FILES, key)
    }

    /// Unwraps a data key. Returns `None` if its wrapping key is unavailable.
    #[must_use]
    pub fn open_data_key(&self, sealed: &[u8]) -> Option<Bytes> {
        self.sealed_by(sealed)?.open(FILES, sealed)
    }

    /// Returns the marks that identify a value's ciphertext in a condition, one for each of the tenant's keys.
    #[must_use]
    pub fn marks(&self, key: &[u8], value: &[u8]) -> Option<Bytes> {
        let place = self.place(key);
        let marks = self.keys.iter().map(|own| seal_mark(&own.seal(&place, value)?));
        marks.collect::<Option<Vec<_>>>().map(|marks| marks.concat().into())
    }

    /// Decrypts a value. Returns `None` if it was not encrypted for `key`, or its tenant key is unavailable.
    #[must_use]
    pub fn open(&self, key: &[u8], sealed: &[u8]) -> Option<Bytes> {
        self.sealed_by(sealed)?.open(&self.place(key), sealed)
    }

    fn sealed_by(&self, sealed: &[u8]) -> Option<&SealingKey> {
        let id = u32::from_be_bytes(sealed.get(..ID_BYTES)?.try_into().ok()?);
        self.keys.iter().find(|own| own.id == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealer(keyspace: u32, ids: &[u32]) -> Sealer {
        Sealer::new(
            keyspace,
            ids.iter().map(|id| SealingKey::new(*id, &[u8::try_from(*id).unwrap(); 32]).unwrap()).collect(),
        )
    }

    #[test]
    fn a_value_opens_at_its_place_alone() {
        let own = sealer(3, &[1]);
        let sealed = own.seal(b"a", b"secret").unwrap();
        assert_eq!(sealed.len(), b"secret".len() + SEAL_BYTES);
        assert!(!sealed.windows(6).any(|window| window == b"secret"));
        assert_eq!(own.open(b"a", &sealed).as_deref(), Some(&b"secret"[..]));
        assert_eq!(own.seal(b"a", b"secret").unwrap(), sealed, "conditions compare bytes");
        assert_ne!(own.seal(b"b", b"secret").unwrap(), sealed);
        assert_eq!(own.open(b"b", &sealed), None);
        assert_eq!(sealer(4, &[1]).open(b"a", &sealed), None);
        assert_eq!(sealer(3, &[2]).open(b"a", &sealed), None);
        assert_eq!(own.open(b"a", b"sec"), None);
    }

    #[test]
    fn a_key_of_files_opens_by_the_tenants_keys_whatever_the_keyspace_and_is_no_value() {
        let sealed = sealer(0, &[1]).seal_data_key(&[7; 32]).unwrap();
        assert_eq!(sealer(0, &[2, 1, 3]).open_data_key(&sealed).as_deref(), Some(&[7; 32][..]));
        assert_eq!(sealer(0, &[2]).open_data_key(&sealed), None);
        let value = sealer(0, &[1]).seal(b"", &[7; 32]).unwrap();
        assert_eq!((sealer(0, &[1]).open_data_key(&value), sealer(0, &[1]).open(b"", &sealed)), (None, None));
    }

    #[test]
    fn what_an_earlier_key_sealed_still_opens_and_compares() {
        let (before, after) = (sealer(3, &[1]), sealer(3, &[1, 2]));
        let (old, new) = (before.seal(b"a", b"").unwrap(), after.seal(b"a", b"").unwrap());
        assert_ne!(old, new);
        assert_eq!((after.open(b"a", &old), after.open(b"a", &new)), (Some(Bytes::new()), Some(Bytes::new())));
        let marks = [seal_mark(&old).unwrap(), seal_mark(&new).unwrap()];
        assert_eq!(after.marks(b"a", b"").unwrap(), marks.concat());
        assert_ne!(after.marks(b"a", b"x").unwrap(), marks.concat());
    }
}
