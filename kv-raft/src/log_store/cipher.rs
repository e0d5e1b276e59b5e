//! Encrypts the records of one Raft log segment with AES-256-GCM, under a key derived for that segment.
//!
//! ```text
//! payload of a record:  encrypted operations, tag (16), nonce (12)
//! ```
//!
//! Nonces are random because neither a record's offset nor its sequence number is unique: after a crash, a new record
//! replaces the torn one.
//!
//! Not here: checksums, which cover the ciphertext and so tell a torn write from a wrong key (`record`).

use std::io;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use bytes::{Bytes, BytesMut};

use crate::encryption::{Key, KeyId};

const TAG_BYTES: usize = 16;
/// The bytes that encryption adds to a record.
pub(super) const OVERHEAD_BYTES: usize = TAG_BYTES + NONCE_LEN;

/// The inputs from which a segment's key is derived. They are stored in its header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct KeySource {
    pub(super) id: KeyId,
    pub(super) salt: [u8; 32],
}

impl KeySource {
    /// Draws the salt for a new segment.
    pub(super) fn new(id: KeyId) -> io::Result<Self> {
        Ok(Self { id, salt: random()? })
    }
}

fn random<const BYTES: usize>() -> io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| io::Error::other("the random number generator failed"))?;
    Ok(bytes)
}

/// The cipher of one segment.
#[derive(Debug)]
pub(super) struct Cipher(LessSafeKey);

impl Cipher {
    pub(super) fn new(key: &Key) -> io::Result<Self> {
        let key = UnboundKey::new(&AES_256_GCM, key).map_err(|_| io::Error::other("cannot initialize AES-256-GCM"))?;
        Ok(Self(LessSafeKey::new(key)))
    }

    /// Turns the operations from `start` to the end of `out` into the payload of record `sequence`, in place.
    pub(super) fn encrypt(&self, sequence: u64, out: &mut BytesMut, start: usize) -> io::Result<()> {
        let nonce: [u8; NONCE_LEN] = random()?;
        let operations = out.get_mut(start..).unwrap_or_default();
        let aad = Aad::from(sequence.to_be_bytes());
        let tag = self.0.seal_in_place_separate_tag(Nonce::assume_unique_for_key(nonce), aad, operations);
        out.extend_from_slice(tag.map_err(|_| io::Error::other("cannot encrypt a record"))?.as_ref());
        out.extend_from_slice(&nonce);
        Ok(())
    }

    /// Returns the operations of record `sequence`, or `None` if the key is wrong or the payload was altered.
    pub(super) fn decrypt(&self, sequence: u64, payload: &[u8]) -> Option<Bytes> {
        let (encrypted, nonce) = payload.split_last_chunk::<NONCE_LEN>()?;
        let mut operations = encrypted.to_vec();
        let aad = Aad::from(sequence.to_be_bytes());
        let length = self.0.open_in_place(Nonce::assume_unique_for_key(*nonce), aad, &mut operations).ok()?.len();
        operations.truncate(length);
        Some(operations.into())
    }
}
