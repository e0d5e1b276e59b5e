//! The format of a *part*: a data file of a backup or archive. Format 1:
//!
//! ```text
//! "kvbackup", format (1), cipher (1; 0: none, 1: blocks are encrypted after compression), 2 zero bytes
//! frames: kind (1), length (4), uncompressed length (4), CRC32C of these 9 bytes and the payload (4), payload
//!   1  block: length-delimited protobuf entries, compressed with LZ4
//!   2  footer: a summary of the file, and where the next file continues
//!   3  key header: the first frame of an encrypted file
//! length of the last frame (4)
//! ```
//!
//! All numbers are little endian.
//!
//! Invariants: [`Part::read`] detects any changed or missing byte. For an encrypted file, decryption also detects
//! deliberate tampering.
//!
//! Not here: the list of files (`manifest`); encrypting blocks (`cipher`).

use bytes::{BufMut as _, Bytes, BytesMut};
use kv_keys::key::key_id;
use prost::Message;

use crate::cipher::{DataKey, FileCipher, KeyHeader};
use crate::digest::Digest;
use crate::error::{BackupError, Result};

const MAGIC: &[u8; 8] = b"kvbackup";
const FORMAT: u8 = 1;
const ENCRYPTED: u8 = 1;
const HEADER_BYTES: usize = 12;
const FRAME_BYTES: usize = 13;
const TRAILER_BYTES: usize = 4;

/// The unit of compression: large enough to contain repetitions, small enough to read at once.
pub(crate) const BLOCK_BYTES: usize = 256 << 10;

/// A part is finished once it has this size, because it is uploaded and downloaded in one piece.
pub(crate) const PART_BYTES: usize = 16 << 20;

/// A file that reaches the first size gets the second as its capacity. Growing in steps would copy it several times.
const LARGE_PART_BYTES: usize = 1 << 20;
const LARGE_PART_CAPACITY: usize = PART_BYTES + (4 << 20);

/// An upper bound for a block, whose last entry may have the maximum key and value size.
const UNCOMPRESSED_BYTES_MAX: usize = 64 << 20;

/// A key with its value, or a tombstone.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Entry {
    /// The key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Its value.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// The commit timestamp of the key's last write.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// The expiry time in milliseconds since the Unix epoch; 0 if the key does not expire.
    #[prost(uint64, tag = "4")]
    pub expires_ms: u64,
    /// The lease to which the key is attached; 0 for none, and `u64::MAX` if the key is itself a lease or a lock claim.
    #[prost(uint64, tag = "5")]
    pub lease_id: u64,
    /// Whether this is a tombstone for a key that was deleted since the previous backup.
    #[prost(bool, tag = "6")]
    pub deleted: bool,
    /// etcd's `create_revision`; 0 outside etcd keyspaces, and in the files of earlier releases.
    #[prost(int64, tag = "7")]
    pub create_revision: i64,
    /// etcd's `version`, which counts the key's writes. Set together with `create_revision`.
    #[prost(int64, tag = "8")]
    pub etcd_version: i64,
}

/// The [`Entry::lease_id`] of a key that its client renews. A restore keeps only the leases of an etcd keyspace,
/// because no client would renew the other copies.
pub(crate) const IS_LEASE: u64 = u64::MAX;

impl Entry {
    /// Returns the size of the key and the value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    /// Returns the size in an uncompressed block.
    pub(crate) fn encoded_bytes(&self) -> usize {
        let length = self.encoded_len();
        prost::length_delimiter_len(length) + length
    }

    fn is_lasting(&self) -> bool {
        self.expires_ms == 0 && self.lease_id == 0
    }
}

/// The last frame of a file, which summarises its content.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Footer {
    /// The number of entries.
    #[prost(uint64, tag = "1")]
    pub entries: u64,
    /// Bytes of their keys and values.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// The hexadecimal digest of the entries that do not expire. Empty in an encrypted file, since it would help to
    /// guess values.
    #[prost(string, tag = "3")]
    pub digest: String,
    /// CRC32C of everything before the last frame.
    #[prost(fixed32, tag = "4")]
    pub checksum: u32,
    /// The cursor at which the next file of the same range continues; empty in the last file.
    #[prost(bytes = "bytes", tag = "5")]
    pub next: Bytes,
    /// In an archive, the timestamp up to which this file completes it; 0 if the segment has more files.
    #[prost(fixed64, tag = "6")]
    pub reached: u64,
    /// In an encrypted file, the tag that authenticates this footer.
    #[prost(bytes = "bytes", tag = "7")]
    pub proof: Bytes,
    /// In the last file of an archive segment, a timestamp that no change in the segment exceeds; 0 in the files of
    /// releases up to 0.1.1. Those drop it before they check the tag, so the tag does not cover it.
    #[prost(fixed64, tag = "8")]
    pub newest: u64,
}

#[doc(hidden)]
pub use self::Footer as End;

impl Footer {
    /// Returns the bytes that the tag authenticates.
    fn authenticated_bytes(&self) -> Vec<u8> {
        Self { proof: Bytes::new(), newest: 0, ..self.clone() }.encode_to_vec()
    }
}

/// Consecutive entries in compressed blocks, which do not belong to a file yet.
#[derive(Default)]
pub(crate) struct Blocks {
    /// Each block's uncompressed length and its compressed bytes.
    closed: Vec<(usize, Vec<u8>)>,
    /// The encoded entries of the next block.
    open: BytesMut,
    entries: u64,
    bytes: u64,
    digest: Digest,
}

impl Blocks {
    /// Compresses entries into blocks of about equal size, since a short last block would compress badly.
    pub(crate) fn compress(entries: &[Entry], is_encrypted: bool) -> Self {
        let total: usize = entries.iter().map(Entry::encoded_bytes).sum();
        let block_bytes = total.div_ceil((total / BLOCK_BYTES).max(1));
        let mut blocks = Self { open: BytesMut::with_capacity(block_bytes + block_bytes / 4), ..Self::default() };
        for entry in entries {
            blocks.push(entry, block_bytes, is_encrypted);
        }
        blocks.close();
        Self { open: BytesMut::new(), ..blocks }
    }

    fn push(&mut self, entry: &Entry, block_bytes: usize, is_encrypted: bool) {
        self.entries += 1;
        self.bytes += entry.bytes() as u64;
        // An encrypted file has no digest.
        if !is_encrypted && entry.is_lasting() && !entry.deleted {
            self.digest.add(&entry.key, &entry.value);
        }
        // This cannot fail, since the buffer grows.
        let _ = entry.encode_length_delimited(&mut self.open);
        if self.open.len() >= block_bytes {
            self.close();
        }
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.closed.push((self.open.len(), lz4_flex::block::compress(&self.open)));
            self.open.clear();
        }
    }
}

/// Writes one file.
pub(crate) struct PartWriter {
    file: BytesMut,
    /// The totals of all entries, and the block that is not in `file` yet.
    content: Blocks,
    cipher: Option<FileCipher>,
    /// The number of blocks in `file`.
    blocks: u64,
}

impl PartWriter {
    pub(crate) fn new() -> Self {
        let mut file = BytesMut::from(MAGIC.as_slice());
        file.put_slice(&[FORMAT, 0, 0, 0]);
        Self { file, content: Blocks::default(), cipher: None, blocks: 0 }
    }

    /// Creates the writer for a named file, which is encrypted if there is a key.
    pub(crate) fn named(name: &str, key: Option<&DataKey>) -> Self {
        let mut writer = Self::new();
        if let Some(key) = key {
            let (key_header, cipher) = key.new_file_cipher(name);
            writer.file.truncate(MAGIC.len());
            writer.file.put_slice(&[FORMAT, ENCRYPTED, 0, 0]);
            let key_header = key_header.encode_to_vec();
            writer.frame(3, key_header.len(), &key_header);
            writer.cipher = Some(cipher);
        }
        writer
    }

    pub(crate) fn push(&mut self, entry: &Entry) {
        self.content.push(entry, BLOCK_BYTES, self.cipher.is_some());
        self.write_blocks();
    }

    /// Adds the result of [`Blocks::compress`].
    pub(crate) fn append(&mut self, blocks: Blocks) {
        self.content.close();
        self.content.closed.extend(blocks.closed);
        self.content.entries += blocks.entries;
        self.content.bytes += blocks.bytes;
        self.content.digest = self.content.digest.with(blocks.digest);
        self.write_blocks();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.content.entries == 0
    }

    pub(crate) fn is_full(&self) -> bool {
        self.file.len() + self.content.open.len() >= PART_BYTES
    }

    fn write_blocks(&mut self) {
        for (uncompressed, mut block) in std::mem::take(&mut self.content.closed) {
            if let Some(cipher) = &self.cipher {
                block = cipher.encrypt(self.blocks, block);
            }
            if self.file.len() >= LARGE_PART_BYTES {
                self.file.reserve(LARGE_PART_CAPACITY.saturating_sub(self.file.len()));
            }
            self.blocks += 1;
            self.frame(1, uncompressed, &block);
        }
    }

    fn frame(&mut self, kind: u8, uncompressed: usize, bytes: &[u8]) {
        let mut head = [0; FRAME_BYTES - 4];
        let mut rest = head.as_mut_slice();
        rest.put_u8(kind);
        rest.put_u32_le(length(bytes.len()));
        rest.put_u32_le(length(uncompressed));
        self.file.put_slice(&head);
        self.file.put_u32_le(crc32c::crc32c_append(crc32c::crc32c(&head), bytes));
        self.file.put_slice(bytes);
    }

    /// Returns the finished file and its footer.
    pub(crate) fn finish(self, next: Bytes) -> (Bytes, Footer) {
        self.finish_with(Footer { next, ..Footer::default() })
    }

    /// Like [`Self::finish`], with the footer's fields that do not summarise the file.
    pub(crate) fn finish_with(mut self, footer: Footer) -> (Bytes, Footer) {
        self.content.close();
        self.write_blocks();
        let Blocks { entries, bytes, digest, .. } = self.content;
        let checksum = crc32c::crc32c(&self.file);
        let mut footer = Footer { entries, bytes, checksum, ..footer };
        match &self.cipher {
            Some(cipher) => footer.proof = cipher.footer_tag(self.blocks, &footer.authenticated_bytes()),
            None => footer.digest = digest.to_hex(),
        }
        let end = footer.encode_to_vec();
        self.frame(2, end.len(), &end);
        self.file.put_u32_le(length(FRAME_BYTES + end.len()));
        (self.file.freeze(), footer)
    }
}

fn length(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("a block is far below 4 GiB")
}

/// A file whose checksums have been verified.
#[derive(Debug)]
pub struct Part {
    blocks: Vec<Bytes>,
    /// The content of an encrypted file until it is decrypted.
    encrypted: Option<EncryptedBlocks>,
    /// The file's footer.
    pub end: Footer,
}

/// The first and the last key of a file.
#[derive(Debug)]
pub(crate) struct KeySpan {
    pub(crate) first: Vec<u8>,
    pub(crate) last: Vec<u8>,
}

#[derive(Debug)]
struct EncryptedBlocks {
    key_header: KeyHeader,
    blocks: Vec<Frame>,
}

#[derive(Debug)]
struct Frame {
    kind: u8,
    uncompressed: usize,
    bytes: Bytes,
}

/// Removes the next frame from `rest` and verifies its checksum.
fn take_frame(rest: &mut Bytes) -> std::result::Result<Frame, &'static str> {
    const SHORT: &str = "is truncated";
    let head = rest.first_chunk::<FRAME_BYTES>().copied().ok_or(SHORT)?;
    let [kind, l0, l1, l2, l3, u0, u1, u2, u3, c0, c1, c2, c3] = head;
    let number = |bytes| u32::from_le_bytes(bytes) as usize;
    let length = number([l0, l1, l2, l3]);
    let uncompressed = number([u0, u1, u2, u3]);
    if rest.len() - FRAME_BYTES < length {
        return Err(SHORT);
    }
    let mut frame = rest.split_to(FRAME_BYTES + length);
    let bytes = frame.split_off(FRAME_BYTES);
    frame.truncate(FRAME_BYTES - 4);
    if crc32c::crc32c_append(crc32c::crc32c(&frame), &bytes) != u32::from_le_bytes([c0, c1, c2, c3]) {
        return Err("is corrupt: a checksum is wrong");
    }
    if uncompressed > UNCOMPRESSED_BYTES_MAX {
        return Err("has a larger block than this version reads");
    }
    Ok(Frame { kind, uncompressed, bytes })
}

/// Returns how many bytes at the end of a file are needed to read its footer.
pub(crate) fn footer_bytes(tail: &Bytes) -> Option<u64> {
    let (_, length) = tail.split_last_chunk::<TRAILER_BYTES>()?;
    Some(u64::from(u32::from_le_bytes(*length)) + TRAILER_BYTES as u64)
}

/// Decodes the footer from the last bytes of a file.
pub(crate) fn read_footer(tail: &Bytes) -> Option<Footer> {
    let (rest, length) = tail.split_last_chunk::<TRAILER_BYTES>()?;
    let begin = rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?;
    let frame = take_frame(&mut tail.slice(begin..rest.len())).ok()?;
    (frame.kind == 2).then(|| Footer::decode(frame.bytes).ok()).flatten()
}

/// Decodes the ID of the key that decrypts a file from the file's first bytes.
pub(crate) fn read_key_id(head: &Bytes) -> Option<u32> {
    let mut frames = (head.starts_with(MAGIC) && head.len() >= HEADER_BYTES).then(|| head.slice(HEADER_BYTES..))?;
    let frame = take_frame(&mut frames).ok().filter(|frame| frame.kind == 3)?;
    key_id(&KeyHeader::decode(frame.bytes).ok()?.wrapped_key)
}

impl Part {
    /// Parses a file and verifies all its checksums.
    ///
    /// # Errors
    /// A description of the damage, worded to follow the file's name.
    pub fn read(file: &Bytes) -> std::result::Result<Self, &'static str> {
        let header = file.first_chunk::<HEADER_BYTES>().ok_or("is truncated")?;
        let is_encrypted = match header {
            [magic @ .., _, _, _, _] if magic != MAGIC => return Err("is not a backup file"),
            [.., FORMAT, 0, _, _] => false,
            [.., FORMAT, ENCRYPTED, _, _] => true,
            [.., FORMAT, _, _, _] => return Err("uses an unknown cipher: upgrade to a newer version"),
            _ => return Err("has an unknown format: upgrade to a newer version"),
        };
        let mut rest = file.slice(HEADER_BYTES..);
        let mut blocks = Vec::new();
        let mut encrypted = None;
        if is_encrypted {
            let key_header = Some(take_frame(&mut rest)?).filter(|frame| frame.kind == 3);
            let key_header =
                key_header.and_then(|frame| KeyHeader::decode(frame.bytes).ok()).ok_or("has no valid key header")?;
            encrypted = Some(EncryptedBlocks { key_header, blocks: Vec::new() });
        }
        let end = loop {
            let begin = file.len() - rest.len();
            let frame = take_frame(&mut rest)?;
            match frame.kind {
                1 => match &mut encrypted {
                    Some(encrypted) => encrypted.blocks.push(frame),
                    None => blocks.push(decompress(&frame)?),
                },
                2 => {
                    let end = Footer::decode(frame.bytes).map_err(|_| "has an invalid footer")?;
                    let before = file.slice(..begin);
                    let has_valid_trailer = rest.as_ref() == length(file.len() - TRAILER_BYTES - begin).to_le_bytes();
                    if end.checksum != crc32c::crc32c(&before) || !has_valid_trailer {
                        return Err("is corrupt: its checksum is wrong");
                    }
                    break end;
                }
                _ => return Err("has an unknown frame: upgrade to a newer version"),
            }
        };
        Ok(Self { blocks, encrypted, end })
    }

    /// Returns the key header if the file is still encrypted.
    pub(crate) fn key_header(&self) -> Option<&KeyHeader> {
        self.encrypted.as_ref().map(|encrypted| &encrypted.key_header)
    }

    /// Authenticates and decrypts a file with the data key from its header.
    pub(crate) fn decrypt(mut self, name: &str, key: &DataKey) -> std::result::Result<Self, &'static str> {
        let Some(EncryptedBlocks { key_header, blocks }) = self.encrypted.take() else { return Ok(self) };
        let cipher = key.file_cipher(&key_header, name);
        if !cipher.is_authentic(blocks.len() as u64, &self.end.authenticated_bytes(), &self.end.proof) {
            return Err("fails authentication: it was renamed or modified");
        }
        for (number, frame) in (0..).zip(blocks) {
            let bytes = cipher.decrypt(number, &frame.bytes).ok_or("has a block that cannot be decrypted")?;
            self.blocks.push(decompress(&Frame { bytes, ..frame })?);
        }
        Ok(self)
    }

    /// Returns copies of the first and the last key. Returns `None` if the file is empty, encrypted or invalid.
    pub(crate) fn key_span(&self) -> Option<KeySpan> {
        let entries =
            |block: &Bytes| Self { blocks: vec![block.clone()], encrypted: None, end: Footer::default() }.entries();
        let first = entries(self.blocks.first()?).next()?.ok()?;
        let last = entries(self.blocks.last()?).last()?.ok()?;
        Some(KeySpan { first: first.key.to_vec(), last: last.key.to_vec() })
    }

    /// Returns the entries in the order of the file.
    ///
    /// # Errors
    /// If a block with a valid checksum does not decode, or the file is still encrypted.
    pub fn entries(self) -> impl Iterator<Item = Result<Entry>> {
        let still_encrypted = self.encrypted.map(|_| Err(BackupError::damaged("an encrypted file was not decrypted")));
        still_encrypted.into_iter().chain(self.blocks.into_iter().flat_map(|mut block| {
            std::iter::from_fn(move || {
                let entry = (!block.is_empty()).then(|| Entry::decode_length_delimited(&mut block))?;
                if entry.is_err() {
                    block.clear();
                }
                Some(entry.map_err(|error| BackupError::damaged(format!("an entry cannot be read: {error}"))))
            })
        }))
    }
}

fn decompress(frame: &Frame) -> std::result::Result<Bytes, &'static str> {
    let block = lz4_flex::block::decompress(&frame.bytes, frame.uncompressed)
        .map_err(|_| "has a block that cannot be decompressed")?;
    if block.len() == frame.uncompressed { Ok(block.into()) } else { Err("has a block with the wrong length") }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn entry(key: &str, value: Vec<u8>) -> Entry {
        Entry { key: key.to_owned().into(), value: value.into(), version: 7, ..Entry::default() }
    }

    fn written(entries: &[Entry]) -> Bytes {
        let mut writer = PartWriter::new();
        entries.iter().for_each(|entry| writer.push(entry));
        let (file, end) = writer.finish("next".into());
        assert_eq!(read_footer(&file), Some(end));
        file
    }

    proptest! {
        #[test]
        fn written_entries_are_read_back(
            values in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 0..40)
        ) {
            let entries: Vec<_> = values.into_iter().enumerate().map(|(at, value)| entry(&at.to_string(), value)).collect();
            let part = Part::read(&written(&entries)).unwrap();
            prop_assert_eq!((part.end.entries, part.end.next.as_ref()), (entries.len() as u64, b"next".as_slice()));
            prop_assert_eq!(part.entries().collect::<Result<Vec<_>>>().unwrap(), entries);
        }
    }

    #[test]
    fn a_large_value_has_a_block_of_its_own() {
        let entries = [entry("a", vec![1; 3 << 20]), entry("b", vec![2; 10])];
        let part = Part::read(&written(&entries)).unwrap();
        assert_eq!(part.blocks.len(), 2);
        assert_eq!(part.entries().collect::<Result<Vec<_>>>().unwrap(), entries);
    }

    #[test]
    fn an_encrypted_file_reveals_nothing_and_decrypts_only_under_its_name() {
        let key = DataKey::new(&[1; 32], "wrapped".into()).unwrap();
        let write = |name: &str, entries: &[Entry]| {
            let mut writer = PartWriter::named(name, Some(&key));
            entries.iter().for_each(|entry| writer.push(entry));
            writer.finish(Bytes::new()).0
        };
        let entries = [entry("key-a", vec![1; BLOCK_BYTES]), entry("key-b", b"value-b".to_vec())];
        let file = write("a", &entries);
        for text in [b"key-a".as_slice(), b"key-b", b"value-b"] {
            assert!(!file.windows(text.len()).any(|window| window == text));
        }
        assert!(Part::read(&file).unwrap().entries().next().unwrap().is_err(), "it was not opened");
        let opened = Part::read(&file).unwrap().decrypt("a", &key).unwrap();
        assert_eq!(opened.entries().collect::<Result<Vec<_>>>().unwrap(), entries);
        assert!(Part::read(&file).unwrap().decrypt("b", &key).unwrap_err().contains("fails authentication"));
        let mut cut = Part::read(&file).unwrap();
        cut.encrypted.as_mut().unwrap().blocks.pop();
        assert!(cut.decrypt("a", &key).is_err(), "a block is missing");
        let mut swapped = Part::read(&file).unwrap();
        swapped.encrypted.as_mut().unwrap().blocks.reverse();
        assert!(swapped.decrypt("a", &key).unwrap_err().contains("cannot be decrypted"));
    }

    #[test]
    fn any_changed_or_missing_byte_is_detected() {
        let key = DataKey::new(&[1; 32], "wrapped".into()).unwrap();
        let mut encrypted = PartWriter::named("a", Some(&key));
        encrypted.push(&entry("a", vec![1; 30]));
        changed_or_cut_is_found(&encrypted.finish(Bytes::new()).0);
        changed_or_cut_is_found(&written(&[entry("a", vec![1; 30]), entry("b", vec![2; 30])]));
    }

    fn changed_or_cut_is_found(file: &Bytes) {
        for at in 0..file.len() {
            let mut changed = file.to_vec();
            changed[at] ^= 0x10;
            assert!(Part::read(&changed.into()).is_err(), "byte {at}");
            assert!(Part::read(&file.slice(..at)).is_err(), "cut at {at}");
        }
        assert!(Part::read(&[file.as_ref(), b"x"].concat().into()).is_err(), "one too many");
    }
}
