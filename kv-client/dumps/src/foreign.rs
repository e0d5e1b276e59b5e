//! Detects compressed and encrypted files by their magic bytes, so that the error can say what to do.
//!
//! Not here: the magic bytes of dumps and snapshots (redis, etcd).

use crate::error::DumpError;

const COMPRESSED: [(&[u8], &str); 5] = [
    (b"\x1f\x8b", "gzip"),
    (b"\x28\xb5\x2f\xfd", "zstd"),
    (b"\xfd7zXZ\0", "xz"),
    (b"BZh", "bzip2"),
    (b"\x04\x22\x4d\x18", "lz4"),
];
const ENCRYPTED: [(&[u8], &str); 4] = [
    (b"age-encryption.org/", "age"),
    (b"-----BEGIN AGE ENCRYPTED FILE", "age"),
    (b"-----BEGIN PGP MESSAGE", "gpg"),
    (b"Salted__", "openssl"),
];

/// Returns the error for an empty, compressed or encrypted file, and `otherwise` for any other file.
pub(crate) fn why(first_bytes: &[u8], otherwise: DumpError) -> DumpError {
    let find = |known: &[(&[u8], &'static str)]| {
        known.iter().find(|(magic, _)| first_bytes.starts_with(magic)).map(|(_, by)| *by)
    };
    if first_bytes.is_empty() {
        DumpError::Empty
    } else if let Some(by) = find(&COMPRESSED) {
        DumpError::Compressed { by }
    } else if let Some(by) = find(&ENCRYPTED) {
        DumpError::Encrypted { by }
    } else {
        otherwise
    }
}
