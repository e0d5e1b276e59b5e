//! Seals files, so that whoever reads a target learns nothing of what they hold.
//!
//! Each file has a key of its own, from a data key, 32 random bytes and the file's name; its blocks are numbered. The file holds the data key
//! as the cluster sealed it, which alone can open it.
//!
//! Invariants: no block opens in another place or another file, and none can be missing.
//!
//! Not here: where data keys come from (sealed); how a file is laid out (part).

use aws_lc_rs::aead::{AES_256_GCM_SIV, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::hmac;
use bytes::Bytes;
use prost::Message;

const KEY_BYTES: usize = 32;

/// Of the numbers that blocks have.
const LAST: u64 = u64::MAX;

/// Seals many files.
#[derive(Clone)]
pub(crate) struct DataKey {
    key: hmac::Key,
    /// As only the cluster opens it.
    sealed: Bytes,
}

/// What a sealed file says of its key.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct Lock {
    /// The data key, as only the cluster opens it.
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) sealed_key: Bytes,
    /// Drawn for this file.
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) salt: Bytes,
}

/// Seals and opens the blocks of one file.
pub(crate) struct FileCipher(LessSafeKey);

impl DataKey {
    /// None if it is no key.
    pub(crate) fn new(key: &[u8], sealed: Bytes) -> Option<Self> {
        (key.len() == KEY_BYTES).then(|| Self { key: hmac::Key::new(hmac::HMAC_SHA256, key), sealed })
    }

    /// For a new file of this name.
    pub(crate) fn lock(&self, name: &str) -> (Lock, FileCipher) {
        let lock = Lock { sealed_key: self.sealed.clone(), salt: rand::random::<[u8; KEY_BYTES]>().to_vec().into() };
        let cipher = self.unlock(&lock, name);
        (lock, cipher)
    }

    /// For a file that was written by this key.
    pub(crate) fn unlock(&self, lock: &Lock, name: &str) -> FileCipher {
        let mut context = hmac::Context::with_key(&self.key);
        context.update(&(lock.salt.len() as u64).to_be_bytes());
        context.update(&lock.salt);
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
    /// Each number is used once.
    pub(crate) fn seal(&self, number: u64, mut block: Vec<u8>) -> Vec<u8> {
        let sealed = self.0.seal_in_place_append_tag(nonce(number), Aad::empty(), &mut block);
        sealed.expect("a block is far below what the cipher takes");
        block
    }

    /// None if it is not that block of that file.
    pub(crate) fn open(&self, number: u64, block: &[u8]) -> Option<Bytes> {
        let mut block = block.to_vec();
        let length = self.0.open_in_place(nonce(number), Aad::empty(), &mut block).ok()?.len();
        block.truncate(length);
        Some(block.into())
    }

    /// Shows that somebody with the key wrote this end after so many blocks.
    pub(crate) fn prove(&self, blocks: u64, end: &[u8]) -> Bytes {
        let told = [&blocks.to_be_bytes(), end].concat();
        let tag = self.0.seal_in_place_separate_tag(nonce(LAST), Aad::from(told), &mut []);
        Bytes::copy_from_slice(tag.expect("an end is far below what the cipher takes").as_ref())
    }

    pub(crate) fn is_proven(&self, blocks: u64, end: &[u8], proof: &[u8]) -> bool {
        aws_lc_rs::constant_time::verify_slices_are_equal(&self.prove(blocks, end), proof).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_opens_in_its_place_alone() {
        let key = |byte| DataKey::new(&[byte; KEY_BYTES], "sealed".into()).unwrap();
        assert!(DataKey::new(&[1; 16], Bytes::new()).is_none());
        let (lock, file) = key(1).lock("a");
        let sealed = file.seal(3, b"secret".to_vec());
        assert!(!sealed.windows(6).any(|window| window == b"secret"));
        assert_eq!(key(1).unlock(&lock, "a").open(3, &sealed).as_deref(), Some(&b"secret"[..]));
        assert_eq!(file.open(2, &sealed), None);
        for other in [key(1).unlock(&lock, "b"), key(2).unlock(&lock, "a"), key(1).lock("a").1] {
            assert_eq!(other.open(3, &sealed), None);
            assert!(!other.is_proven(1, b"end", &file.prove(1, b"end")));
        }
        assert!(
            file.is_proven(1, b"end", &file.prove(1, b"end")) && !file.is_proven(2, b"end", &file.prove(1, b"end"))
        );
    }
}
