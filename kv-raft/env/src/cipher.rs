//! The format of an encrypted RocksDB file: a header block, then the content in AES-256-CTR (docs/internals/disk-layout.md).
//!
//! Invariants: each file has its own key and is only appended to, so no keystream encrypts two contents.
//!
//! Not here: detecting damage to the content, which RocksDB's checksums do after decryption.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use aws_lc_rs::cipher::{AES_256, EncryptingKey, EncryptionContext, UnboundCipherKey};
use aws_lc_rs::error::Unspecified;

use crate::keys::{Key, KeyId, StorageKeys};

/// No plaintext file starts like this: the bytes are neither a varint (SST), nor a record header (manifest), nor
/// the magic number of a blob file.
const MAGIC: &[u8; 16] = b"\xff\xff\xff\xff\xff\xff\xff\xffkv-data\n";
const FORMAT: u32 = 1;

/// The header takes a whole block, which keeps the content aligned for direct I/O.
const HEADER_BYTES: usize = 4096;
const AES_BLOCK_BYTES: usize = 16;

/// The labels that separate the two values derived from a file's salt.
const KEY_LABEL: &[u8] = b"data key";
const CHECK_LABEL: &[u8] = b"data check";

/// The message for a header that cannot be decoded. RocksDB passes it on as an I/O error.
pub const DAMAGED_HEADER: &str = "its encryption header is damaged, or was written by a newer build";

type Salt = [u8; 32];

#[derive(Clone, Copy)]
struct Header {
    key_id: KeyId,
    salt: Salt,
    /// Distinguishes a wrong key from damaged content.
    check: Key,
}

impl Header {
    fn encode(&self) -> Vec<u8> {
        let mut block =
            [&MAGIC[..], &FORMAT.to_be_bytes(), &self.key_id.to_be_bytes(), &self.salt, &self.check].concat();
        block.extend(crc32c::crc32c(&block).to_be_bytes());
        block.resize(HEADER_BYTES, 0);
        block
    }

    /// Returns `None` unless the block is an intact header of this format.
    fn decode(block: &[u8]) -> Option<Self> {
        let (key_id, rest) = block.get(MAGIC.len() + size_of_val(&FORMAT)..)?.split_first_chunk()?;
        let (salt, rest) = rest.split_first_chunk()?;
        let header = Self { key_id: KeyId::from_be_bytes(*key_id), salt: *salt, check: *rest.first_chunk()? };
        (header.encode() == block).then_some(header)
    }

    /// Returns `None` for a plaintext file.
    fn read(keys: &StorageKeys, path: &Path) -> io::Result<Option<Self>> {
        let damaged = || io::Error::other(DAMAGED_HEADER);
        header_block(keys, path)?.map(|block| Self::decode(&block).ok_or_else(damaged)).transpose()
    }
}

/// Returns the header of an encrypted file, which a crash may have left incomplete, or `None` for a plaintext file.
fn header_block(keys: &StorageKeys, path: &Path) -> io::Result<Option<Vec<u8>>> {
    // A node without keys saves this read for each data file that it opens. The manifest still reveals a missing key.
    if !holds_user_data(path) || (is_data_file(path) && keys.is_empty()) {
        return Ok(None);
    }
    let file = File::open(path)?;
    // Only a hint against reading ahead, so a failure does not matter.
    let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::Random);
    let mut block = Vec::with_capacity(HEADER_BYTES);
    file.take(HEADER_BYTES as u64).read_to_end(&mut block)?;
    Ok(block.starts_with(MAGIC).then_some(block))
}

/// Returns whether a RocksDB file can hold keys or values. The write-ahead log cannot, because it is disabled.
pub(crate) fn holds_user_data(path: &Path) -> bool {
    is_data_file(path) || is_manifest(path)
}

fn is_data_file(path: &Path) -> bool {
    [&b".sst"[..], b".blob"].into_iter().any(|suffix| path.as_os_str().as_bytes().ends_with(suffix))
}

pub(crate) fn is_manifest(path: &Path) -> bool {
    path.file_name().unwrap_or_default().as_bytes().starts_with(b"MANIFEST-")
}

/// [`is_manifest`] for C++.
pub(crate) fn names_manifest(path: &[u8]) -> bool {
    is_manifest(Path::new(OsStr::from_bytes(path)))
}

/// Returns the storage key that encrypts a file, or `None` for a plaintext file.
pub(crate) fn key_of(keys: &StorageKeys, path: &Path) -> io::Result<Option<KeyId>> {
    Ok(Header::read(keys, path)?.map(|header| header.key_id))
}

/// Returns how many bytes precede the content of a file.
pub(crate) fn header_bytes(keys: &StorageKeys, path: &[u8]) -> io::Result<usize> {
    Ok(header_block(keys, as_path(path))?.map_or(0, |block| block.len()))
}

pub(crate) fn as_path(path: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(path))
}

fn derive(keys: &StorageKeys, id: KeyId, label: &[u8], salt: &Salt) -> io::Result<Key> {
    keys.derive(id, &[label, salt].concat()).map_err(io::Error::other)
}

/// Returns the cipher for a file that is about to be created.
pub(crate) fn cipher_for_new_file(keys: &StorageKeys, path: &[u8]) -> io::Result<Box<FileCipher>> {
    let Some(key_id) = keys.active().filter(|_| holds_user_data(as_path(path))) else { return Ok(Box::default()) };
    let mut salt = Salt::default();
    aws_lc_rs::rand::fill(&mut salt).map_err(|_| io::Error::other("cannot generate a random salt"))?;
    FileCipher::new(keys, Header { key_id, salt, check: derive(keys, key_id, CHECK_LABEL, &salt)? })
}

/// Returns the cipher of an existing file.
pub(crate) fn cipher_of_file(keys: &StorageKeys, path: &[u8]) -> io::Result<Box<FileCipher>> {
    let Some(header) = Header::read(keys, as_path(path))? else { return Ok(Box::default()) };
    if header.check != derive(keys, header.key_id, CHECK_LABEL, &header.salt)? {
        let id = header.key_id;
        return Err(io::Error::other(format!("it is encrypted with storage key {id} of another data directory")));
    }
    FileCipher::new(keys, header)
}

/// The cipher of one file. The default stands for a plaintext file, because the bridge cannot pass an `Option`.
#[derive(Default)]
pub(crate) struct FileCipher(Option<(Header, EncryptingKey)>);

impl FileCipher {
    fn new(keys: &StorageKeys, header: Header) -> io::Result<Box<Self>> {
        let key = derive(keys, header.key_id, KEY_LABEL, &header.salt)?;
        let key = UnboundCipherKey::new(&AES_256, &key).and_then(EncryptingKey::ctr).map_err(io::Error::other)?;
        Ok(Box::new(Self(Some((header, key)))))
    }

    /// Returns the bytes that precede the content: none in a plaintext file.
    pub(crate) fn header(&self) -> Vec<u8> {
        self.0.as_ref().map(|(header, _)| header.encode()).unwrap_or_default()
    }

    /// Encrypts or decrypts the bytes at `offset` of the file. In counter mode, both are the same operation.
    pub(crate) fn apply(&self, offset: u64, data: &mut [u8]) -> Result<(), Unspecified> {
        let Some((_, key)) = &self.0 else { return Ok(()) };
        let apply_from = |block: u64, data: &mut [u8]| {
            key.less_safe_encrypt(data, EncryptionContext::Iv128(u128::from(block).to_be_bytes().into())).map(drop)
        };
        // The library starts only at the beginning of a block, so the first block is done apart.
        let first_block = offset / AES_BLOCK_BYTES as u64;
        let skipped = (offset % AES_BLOCK_BYTES as u64) as usize;
        let (head, rest) = data.split_at_mut(data.len().min(AES_BLOCK_BYTES - skipped));
        let mut keystream = [0; AES_BLOCK_BYTES];
        apply_from(first_block, &mut keystream)?;
        head.iter_mut().zip(keystream.iter().skip(skipped)).for_each(|(byte, mask)| *byte ^= mask);
        apply_from(first_block + 1, rest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys() -> StorageKeys {
        let keys = StorageKeys::default();
        keys.set([(1, [7; 32])].into(), Some(1));
        keys
    }

    fn keystream(cipher: &FileCipher, offset: usize, length: usize) -> Vec<u8> {
        let mut bytes = vec![0; length];
        cipher.apply(offset as u64, &mut bytes).unwrap();
        bytes
    }

    /// The expected bytes come from `openssl enc -aes-256-ctr`.
    #[test]
    fn the_keystream_of_format_1_is_fixed() {
        let cipher = FileCipher::new(&keys(), Header { key_id: 1, salt: [9; 32], check: [0; 32] }).unwrap();
        assert_eq!(keystream(&cipher, HEADER_BYTES + 12, 8), 0xeea9_7154_a258_ee93_u64.to_be_bytes());
    }

    #[test]
    fn any_part_of_a_file_decrypts_alone() {
        let cipher = cipher_for_new_file(&keys(), b"1.sst").unwrap();
        let whole = keystream(&cipher, 0, 100);
        for offset in 0..50 {
            for length in 0..50 {
                assert_eq!(keystream(&cipher, offset, length), whole[offset..offset + length]);
            }
        }
    }

    #[test]
    fn files_of_the_same_name_share_no_keystream() {
        let stream = || keystream(&cipher_for_new_file(&keys(), b"1.sst").unwrap(), 0, 16);
        assert_ne!(stream(), stream());
    }

    #[test]
    fn any_damage_to_a_header_is_detected() {
        let header = cipher_for_new_file(&keys(), b"MANIFEST-1").unwrap().header();
        assert!(Header::decode(&header).is_some());
        for position in 0..header.len() {
            let mut damaged = header.clone();
            damaged[position] ^= 1;
            assert!(Header::decode(&damaged).is_none() && Header::decode(&header[..position]).is_none());
        }
    }
}
