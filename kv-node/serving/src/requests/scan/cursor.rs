//! The opaque pagination cursor of a scan. It refers to no server state, so any node accepts it.
//!
//! Format, with big-endian numbers: version (1 byte), fingerprint of the scan (4), position of the next page,
//! CRC32C of all preceding bytes (4).
//!
//! Invariants: [`decode`] inverts [`encode`] only for the same fingerprint; a corrupt or truncated cursor is rejected.

use bytes::{BufMut, Bytes, BytesMut};
use kv_proto::errors::ServiceError;

/// Format version. Any change to the format needs a new one, and `serve::cursor_origin` has taken 2.
const VERSION: u8 = 1;

const NUMBER: usize = size_of::<u32>();

/// Identifies the scan that a cursor belongs to: a checksum of its keyspace, bounds and options.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint(pub u32);

/// Returns a cursor that points at the encoded key `next`.
#[must_use]
pub fn encode(fingerprint: Fingerprint, next: &[u8]) -> Bytes {
    let mut cursor = BytesMut::with_capacity(1 + NUMBER + next.len() + NUMBER);
    cursor.put_u8(VERSION);
    cursor.put_u32(fingerprint.0);
    cursor.put_slice(next);
    let checksum = crc32c::crc32c(&cursor);
    cursor.put_u32(checksum);
    cursor.freeze()
}

/// Returns the cursor's encoded key. Fails if the cursor is corrupt or belongs to another scan.
pub fn decode(fingerprint: Fingerprint, cursor: &Bytes) -> Result<Bytes, ServiceError> {
    let parts = || {
        let (body, checksum) = cursor.split_last_chunk::<NUMBER>()?;
        let (version, rest) = body.split_first()?;
        let (of, next) = rest.split_first_chunk::<NUMBER>()?;
        let valid = crc32c::crc32c(body) == u32::from_be_bytes(*checksum)
            && *version == VERSION
            && u32::from_be_bytes(*of) == fingerprint.0;
        valid.then(|| cursor.slice_ref(next))
    };
    parts().ok_or(ServiceError::CursorMismatch)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_cursor_round_trips(fingerprint: u32, next: Vec<u8>) {
            let cursor = encode(Fingerprint(fingerprint), &next);
            prop_assert_eq!(decode(Fingerprint(fingerprint), &cursor), Ok(Bytes::from(next)));
        }

        #[test]
        fn a_cursor_of_another_scan_is_refused(fingerprint: u32, other: u32, next: Vec<u8>) {
            prop_assume!(fingerprint != other);
            let cursor = encode(Fingerprint(fingerprint), &next);
            prop_assert_eq!(decode(Fingerprint(other), &cursor), Err(ServiceError::CursorMismatch));
        }

        #[test]
        fn a_damaged_cursor_is_refused(fingerprint: u32, next: Vec<u8>, at: prop::sample::Index, flip in 1_u8..) {
            let mut damaged = encode(Fingerprint(fingerprint), &next).to_vec();
            let at = at.index(damaged.len());
            damaged[at] ^= flip;
            prop_assert_eq!(decode(Fingerprint(fingerprint), &damaged.into()), Err(ServiceError::CursorMismatch));
        }

        #[test]
        fn a_shortened_cursor_is_refused(fingerprint: u32, next: Vec<u8>, at: prop::sample::Index) {
            let cursor = encode(Fingerprint(fingerprint), &next);
            let cursor = cursor.slice(..at.index(cursor.len()));
            prop_assert_eq!(decode(Fingerprint(fingerprint), &cursor), Err(ServiceError::CursorMismatch));
        }

        #[test]
        fn decoding_arbitrary_bytes_never_panics(bytes: Vec<u8>) {
            let _ = decode(Fingerprint(0), &bytes.into());
        }
    }
}
