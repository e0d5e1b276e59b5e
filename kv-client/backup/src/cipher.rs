//! Envelope encryption of backup files with AES-256-GCM-SIV.
//!
//! Each file has its own key, derived from a data key, a random 32-byte salt and the file's name. A block's number is
//! its nonce. The file stores the data key in wrapped form, which only the cluster can unwrap.
//!
//! Invariants: decryption fails if a block is missing, reordered or taken from another file.
//!
//! Not here: obtaining data keys (`encryption`); the file format (`part`).

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use bytes::Bytes;
use prost::Message;

const KEY_BYTES: usize = 32;

/// The nonce of the footer's authentication tag. No block has this number.
const FOOTER_NONCE: u64 = u64::MAX;

/// A key from which the keys of many files are derived.
#[derive(Clone)]
pub(crate) struct DataKey {
    key: hmac::Key,
    /// The key as encrypted by the cluster.
    wrapped: Bytes,
}

/// The header of an encrypted file, from which its key is recovered.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct KeyHeader {
    /// The data key as encrypted by the cluster.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) wrapped_key: Bytes,
    /// Random for each file.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) salt: Bytes,
}

/// Encrypts and decrypts the blocks of one file.
pub(crate) struct FileCipher(LessSafeKey);

impl DataKey {
    /// Returns `None` if the key has the wrong length.
    pub(crate) fn new(key: &[u8], wrapped: Bytes) -> Option<Self> {
        (key.len() == KEY_BYTES).then(|| Self { key: hmac::Key::new(hmac::HMAC_SHA256, key), wrapped })
    }

    /// Returns the ID of the backup key or tenant key that wraps this key.
    pub(crate) fn key_id(&self) -> Option<u32> {
        kv_keys::key::key_id(&self.wrapped)
    }

    /// Returns the header and the cipher for a new file.
    pub(crate) fn new_file_cipher(&self, name: &str) -> (KeyHeader, FileCipher) {
        let key_header =
            KeyHeader { wrapped_key: self.wrapped.clone(), salt: rand::random::<[u8; KEY_BYTES]>().to_vec().into() };
        let cipher = self.file_cipher(&key_header, name);
        (key_header, cipher)
    }

    /// Derives the cipher of a file that was written with this key.
    pub(crate) fn file_cipher(&self, key_header: &KeyHeader, name: &str) -> FileCipher {
        let mut context = hmac::Context::with_key(&self.key);
        context.update(&(key_header.salt.len() as u64).to_be_bytes());
        context.update(&key_header.salt);
        context.update(name.as_bytes());
        let key = UnboundKey::new(&AES_256_GCM_SIV, context.sign().as_ref());
        FileCipher(LessSafeKey::new(key.expect("a hash is as long as a key")))
    }
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce.iter_mut().zip(number.to_be_bytes()).for_each(|(to, from)| *to = from);
    Nonce::assume_unique_for_key(nonce)
}

impl FileCipher {
    /// Encrypts a block. Each block number must be used only once.
    pub(crate) fn encrypt(&self, number: u64, mut block: Vec<u8>) -> Vec<u8> {
        let result = self.0.seal_in_place_append_tag(nonce(number), Aad::empty(), &mut block);
        result.expect("a block is far below the cipher's size limit");
        block
    }

    /// Decrypts a block. Returns `None` unless it is this file's block with this number.
    pub(crate) fn decrypt(&self, number: u64, block: &[u8]) -> Option<Bytes> {
        let mut block = block.to_vec();
        let length = self.0.open_in_place(nonce(number), Aad::empty(), &mut block).ok()?.len();
        block.truncate(length);
        Some(block.into())
    }

    /// Returns the tag that authenticates a file's footer and its number of blocks.
    pub(crate) fn footer_tag(&self, blocks: u64, end: &[u8]) -> Bytes {
        let authenticated = [&blocks.to_be_bytes(), end].concat();
        let tag = self.0.seal_in_place_separate_tag(nonce(FOOTER_NONCE), Aad::from(authenticated), &mut []);
        Bytes::copy_from_slice(tag.expect("a footer is far below the cipher's size limit").as_ref())
    }

    pub(crate) fn is_authentic(&self, blocks: u64, end: &[u8], proof: &[u8]) -> bool {
        aws_lc_rs::constant_time::verify_slices_are_equal(&self.footer_tag(blocks, end), proof).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_decrypts_only_at_its_own_position() {
        let key = |byte| DataKey::new(&[byte; KEY_BYTES], "wrapped".into()).unwrap();
        assert!(DataKey::new(&[1; 16], Bytes::new()).is_none());
        let (key_header, file) = key(1).new_file_cipher("a");
        let wrapped = file.encrypt(3, b"secret".to_vec());
        assert!(!wrapped.windows(6).any(|window| window == b"secret"));
        assert_eq!(key(1).file_cipher(&key_header, "a").decrypt(3, &wrapped).as_deref(), Some(&b"secret"[..]));
        assert_eq!(file.decrypt(2, &wrapped), None);
        for other in
            [key(1).file_cipher(&key_header, "b"), key(2).file_cipher(&key_header, "a"), key(1).new_file_cipher("a").1]
        {
            assert_eq!(other.decrypt(3, &wrapped), None);
            assert!(!other.is_authentic(1, b"end", &file.footer_tag(1, b"end")));
        }
        assert!(
            file.is_authentic(1, b"end", &file.footer_tag(1, b"end"))
                && !file.is_authentic(2, b"end", &file.footer_tag(1, b"end"))
        );
    }
}
