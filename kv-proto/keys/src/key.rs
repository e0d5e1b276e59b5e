//! One key of a tenant, or a backup key.
//!
//! A ciphertext is the key's id (4 bytes, big endian), followed by the AES-256-GCM-SIV encryption of the plaintext.
//!
//! Invariants: encryption is deterministic, because the nonce is derived from the associated data.

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use bytes::{BufMut as _, Bytes, BytesMut};

/// Bytes that encryption adds to a plaintext.
pub const ENCRYPTION_OVERHEAD_BYTES: usize = 20;

const ID_BYTES: usize = 4;

/// Associated data for the data keys of files. It is shorter than that of any value, so the two cannot collide.
const FILES: &[u8] = b"dat";

/// Returns the id of the key that a ciphertext names.
#[must_use]
pub fn key_id(encrypted: &[u8]) -> Option<u32> {
    encrypted.first_chunk().copied().map(u32::from_be_bytes)
}

/// A key that is ready for use.
pub struct EncryptionKey {
    id: u32,
    cipher: LessSafeKey,
    nonces: hmac::Key,
}

impl EncryptionKey {
    /// Derives the encryption and nonce keys. Returns `None` if the crypto library rejects them.
    #[must_use]
    pub fn new(id: u32, secret: &[u8; 32]) -> Option<Self> {
        let derive = |purpose: &[u8]| hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), purpose);
        let cipher = LessSafeKey::new(UnboundKey::new(&AES_256_GCM_SIV, derive(b"values").as_ref()).ok()?);
        Some(Self { id, cipher, nonces: hmac::Key::new(hmac::HMAC_SHA256, derive(b"nonces").as_ref()) })
    }

    /// Returns the id that this key's ciphertexts begin with.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.id
    }

    fn nonce(&self, associated_data: &[u8]) -> Option<Nonce> {
        let tag = hmac::sign(&self.nonces, associated_data);
        Nonce::try_assume_unique_for_key(tag.as_ref().get(..NONCE_LEN)?).ok()
    }

    /// Encrypts a value. Its associated data must have at least four bytes.
    #[must_use]
    pub fn encrypt(&self, associated_data: &[u8], value: &[u8]) -> Option<Bytes> {
        let mut encrypted = BytesMut::with_capacity(value.len() + ENCRYPTION_OVERHEAD_BYTES);
        encrypted.put_u32(self.id);
        let mut body = encrypted.split_off(ID_BYTES);
        body.put_slice(value);
        let tag = self
            .cipher
            .seal_in_place_separate_tag(self.nonce(associated_data)?, Aad::from(associated_data), &mut body)
            .ok()?;
        body.put_slice(tag.as_ref());
        encrypted.unsplit(body);
        Some(encrypted.freeze())
    }

    /// Decrypts a value. Returns `None` unless this key encrypted it with this associated data.
    #[must_use]
    pub fn decrypt(&self, associated_data: &[u8], encrypted: &[u8]) -> Option<Bytes> {
        let mut body = BytesMut::from(encrypted.get(ID_BYTES..)?);
        let length =
            self.cipher.open_in_place(self.nonce(associated_data)?, Aad::from(associated_data), &mut body).ok()?.len();
        body.truncate(length);
        Some(body.freeze())
    }

    /// Wraps the data key of a backup's files.
    #[must_use]
    pub fn wrap_data_key(&self, key: &[u8]) -> Option<Bytes> {
        self.encrypt(FILES, key)
    }

    /// Unwraps a data key. Returns `None` unless this key wrapped it.
    #[must_use]
    pub fn open_data_key(&self, wrapped: &[u8]) -> Option<Bytes> {
        self.decrypt(FILES, wrapped)
    }
}
