//! A file of entries. Format 1:
//!
//! ```text
//! "kvbackup", format (1), cipher (1; 0: none, 1: blocks are sealed once they are packed), 2 bytes of 0
//! frames: kind (1), length (4), length once unpacked (4), CRC32C of these 9 bytes and what follows (4), then so many bytes
//!   1  entries, packed by LZ4: each a message of protobuf with its length before it
//!   2  the end: what the file holds, and where the next one goes on
//!   3  in a sealed file, first: what opens it
//! length of the last frame (4)
//! ```
//!
//! All numbers are little endian.
//!
//! Invariants: no byte of a file can change, and none can be missing, without [`Part::read`] finding it. Whoever means to deceive is found by
//! [`Part::open`], if the file is sealed.
//!
//! Not here: which files there are (manifest); how blocks are sealed (cipher).

use bytes::{BufMut as _, Bytes, BytesMut};
use kv_client::Timestamp;
use prost::Message;

use crate::cipher::{DataKey, FileCipher, Lock};
use crate::digest::Digest;
use crate::error::{BackupError, Result};

const MAGIC: &[u8; 8] = b"kvbackup";
const FORMAT: u8 = 1;
const SEALED: u8 = 1;
const HEADER_BYTES: usize = 12;
const FRAME_BYTES: usize = 13;
const TRAILER_BYTES: usize = 4;

/// What is packed together: enough to find repetitions in, little enough to be read at once.
const BLOCK_BYTES: usize = 256 << 10;

/// A part is closed beyond this: it is sent, and read again, in one piece.
pub(crate) const PART_BYTES: usize = 16 << 20;

/// Above what a block can hold: its last entry is as large as a key with its value may be.
const UNPACKED_MAX: usize = 64 << 20;

/// A key as it was, or that it was deleted.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Entry {
    /// The key.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Its value.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// Commit timestamp of the write that left it.
    #[prost(uint64, tag = "3")]
    pub version: u64,
    /// When it ceases to exist, in milliseconds since 1970; 0: it does not by itself.
    #[prost(uint64, tag = "4")]
    pub expires_ms: u64,
    /// The lease that it lives as long as; 0 if there is none, and all ones if it is itself a lease or the claim of a lock.
    #[prost(uint64, tag = "5")]
    pub lease_id: u64,
    /// Since the backup before, the key was deleted.
    #[prost(bool, tag = "6")]
    pub deleted: bool,
}

/// The [`Entry::lease_id`] of a key that its client renews. A restore leaves it out, because no client would renew the copy.
pub(crate) const IS_LEASE: u64 = u64::MAX;

impl Entry {
    /// Of its key and value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.len()
    }

    fn is_lasting(&self) -> bool {
        self.expires_ms == 0 && self.lease_id == 0
    }
}

/// What a file holds, as its last frame says.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct End {
    /// How many entries.
    #[prost(uint64, tag = "1")]
    pub entries: u64,
    /// Bytes of their keys and values.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// Of those that last, as hexadecimal digits; empty in a sealed file, since values could be guessed by it.
    #[prost(string, tag = "3")]
    pub digest: String,
    /// CRC32C of everything before the last frame.
    #[prost(fixed32, tag = "4")]
    pub checksum: u32,
    /// Where the next file of the same range goes on; empty if this is the last.
    #[prost(bytes = "bytes", tag = "5")]
    pub next: Bytes,
    /// In an archive: with this file all is there that was committed up to here; 0 if another file belongs to it.
    #[prost(fixed64, tag = "6")]
    pub reached: u64,
    /// In a sealed file: that whoever wrote it had its key.
    #[prost(bytes = "bytes", tag = "7")]
    pub proof: Bytes,
}

impl End {
    /// What the proof is of.
    fn unproven(&self) -> Vec<u8> {
        Self { proof: Bytes::new(), ..self.clone() }.encode_to_vec()
    }
}

/// Writes one file.
pub(crate) struct PartWriter {
    file: BytesMut,
    block: BytesMut,
    end: End,
    digest: Digest,
    cipher: Option<FileCipher>,
    /// That were closed.
    blocks: u64,
}

impl PartWriter {
    pub(crate) fn new() -> Self {
        let mut file = BytesMut::from(MAGIC.as_slice());
        file.put_slice(&[FORMAT, 0, 0, 0]);
        let block = BytesMut::new();
        let end = End::default();
        let digest = Digest::default();
        Self { file, block, end, digest, cipher: None, blocks: 0 }
    }

    /// For a file of this name, which is sealed if there is a key.
    pub(crate) fn named(name: &str, key: Option<&DataKey>) -> Self {
        let mut writer = Self::new();
        if let Some(key) = key {
            let (lock, cipher) = key.lock(name);
            writer.file.truncate(MAGIC.len());
            writer.file.put_slice(&[FORMAT, SEALED, 0, 0]);
            let lock = lock.encode_to_vec();
            writer.frame(3, lock.len(), &lock);
            writer.cipher = Some(cipher);
        }
        writer
    }

    pub(crate) fn push(&mut self, entry: &Entry) {
        self.end.entries += 1;
        self.end.bytes += entry.bytes() as u64;
        if entry.is_lasting() && !entry.deleted {
            self.digest.add(&entry.key, &entry.value);
        }
        let length = entry.encoded_len();
        self.block.reserve(length + 10);
        // There is room: it was made.
        let _ = entry.encode_length_delimited(&mut self.block);
        if self.block.len() >= BLOCK_BYTES {
            self.close_block();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.end.entries == 0
    }

    pub(crate) fn is_full(&self) -> bool {
        self.file.len() + self.block.len() >= PART_BYTES
    }

    fn close_block(&mut self) {
        let block = self.block.split();
        if !block.is_empty() {
            let mut packed = lz4_flex::block::compress(&block);
            if let Some(cipher) = &self.cipher {
                packed = cipher.seal(self.blocks, packed);
            }
            self.blocks += 1;
            self.frame(1, block.len(), &packed);
        }
    }

    fn frame(&mut self, kind: u8, unpacked: usize, bytes: &[u8]) {
        let mut head = [0; FRAME_BYTES - 4];
        let mut rest = head.as_mut_slice();
        rest.put_u8(kind);
        rest.put_u32_le(length(bytes.len()));
        rest.put_u32_le(length(unpacked));
        self.file.put_slice(&head);
        self.file.put_u32_le(crc32c::crc32c_append(crc32c::crc32c(&head), bytes));
        self.file.put_slice(bytes);
    }

    /// The file, and what it holds.
    pub(crate) fn finish(self, next: Bytes) -> (Bytes, End) {
        self.finish_at(next, Timestamp(0))
    }

    /// The same of an archive.
    pub(crate) fn finish_at(mut self, next: Bytes, reached: Timestamp) -> (Bytes, End) {
        self.close_block();
        self.end.checksum = crc32c::crc32c(&self.file);
        (self.end.next, self.end.reached) = (next, reached.0);
        match &self.cipher {
            Some(cipher) => self.end.proof = cipher.prove(self.blocks, &self.end.unproven()),
            None => self.end.digest = self.digest.to_hex(),
        }
        let end = self.end.encode_to_vec();
        self.frame(2, end.len(), &end);
        self.file.put_u32_le(length(FRAME_BYTES + end.len()));
        (self.file.freeze(), self.end)
    }
}

fn length(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("a block is far below 4 GiB")
}

/// A file that is whole.
#[derive(Debug)]
pub struct Part {
    blocks: Vec<Bytes>,
    /// Until it is opened.
    sealed: Option<Sealed>,
    /// What it holds.
    pub end: End,
}

#[derive(Debug)]
struct Sealed {
    lock: Lock,
    blocks: Vec<Frame>,
}

#[derive(Debug)]
struct Frame {
    kind: u8,
    unpacked: usize,
    bytes: Bytes,
}

/// The next frame, which is taken from the bytes.
fn take_frame(rest: &mut Bytes) -> std::result::Result<Frame, &'static str> {
    const SHORT: &str = "is cut short";
    let head = rest.first_chunk::<FRAME_BYTES>().copied().ok_or(SHORT)?;
    let [kind, l0, l1, l2, l3, u0, u1, u2, u3, c0, c1, c2, c3] = head;
    let number = |bytes| u32::from_le_bytes(bytes) as usize;
    let length = number([l0, l1, l2, l3]);
    let unpacked = number([u0, u1, u2, u3]);
    if rest.len() - FRAME_BYTES < length {
        return Err(SHORT);
    }
    let mut frame = rest.split_to(FRAME_BYTES + length);
    let bytes = frame.split_off(FRAME_BYTES);
    frame.truncate(FRAME_BYTES - 4);
    if crc32c::crc32c_append(crc32c::crc32c(&frame), &bytes) != u32::from_le_bytes([c0, c1, c2, c3]) {
        return Err("was changed: a checksum is wrong");
    }
    if unpacked > UNPACKED_MAX {
        return Err("has a larger block than this version reads");
    }
    Ok(Frame { kind, unpacked, bytes })
}

/// How many bytes at the end of a file say what it holds.
pub(crate) fn end_bytes(tail: &Bytes) -> Option<u64> {
    let (_, length) = tail.split_last_chunk::<TRAILER_BYTES>()?;
    Some(u64::from(u32::from_le_bytes(*length)) + TRAILER_BYTES as u64)
}

/// What a file holds, by the bytes at its end.
pub(crate) fn read_end(tail: &Bytes) -> Option<End> {
    let (rest, length) = tail.split_last_chunk::<TRAILER_BYTES>()?;
    let begin = rest.len().checked_sub(u32::from_le_bytes(*length) as usize)?;
    let frame = take_frame(&mut tail.slice(begin..rest.len())).ok()?;
    (frame.kind == 2).then(|| End::decode(frame.bytes).ok()).flatten()
}

impl Part {
    /// Checks all of a file.
    ///
    /// # Errors
    /// With what is wrong, which stands behind the file's name.
    pub fn read(file: &Bytes) -> std::result::Result<Self, &'static str> {
        let header = file.first_chunk::<HEADER_BYTES>().ok_or("is cut short")?;
        let is_sealed = match header {
            [magic @ .., _, _, _, _] if magic != MAGIC => return Err("is no part of a backup"),
            [.., FORMAT, 0, _, _] => false,
            [.., FORMAT, SEALED, _, _] => true,
            [.., FORMAT, _, _, _] => return Err("is encrypted, which this version cannot read: use a newer one"),
            _ => return Err("has a format of a newer version: use that one"),
        };
        let mut rest = file.slice(HEADER_BYTES..);
        let mut blocks = Vec::new();
        let mut sealed = None;
        if is_sealed {
            let lock = Some(take_frame(&mut rest)?).filter(|frame| frame.kind == 3);
            let lock = lock.and_then(|frame| Lock::decode(frame.bytes).ok()).ok_or("does not say what opens it")?;
            sealed = Some(Sealed { lock, blocks: Vec::new() });
        }
        let end = loop {
            let begin = file.len() - rest.len();
            let frame = take_frame(&mut rest)?;
            match frame.kind {
                1 => match &mut sealed {
                    Some(sealed) => sealed.blocks.push(frame),
                    None => blocks.push(unpack(&frame)?),
                },
                2 => {
                    let end = End::decode(frame.bytes).map_err(|_| "has an end that cannot be read")?;
                    let before = file.slice(..begin);
                    let told = rest.as_ref() == length(file.len() - TRAILER_BYTES - begin).to_le_bytes();
                    if end.checksum != crc32c::crc32c(&before) || !told {
                        return Err("was changed: its checksum is wrong");
                    }
                    break end;
                }
                _ => return Err("has a frame of a newer version: use that one"),
            }
        };
        Ok(Self { blocks, sealed, end })
    }

    /// What opens it, if it is sealed.
    pub(crate) fn lock(&self) -> Option<&Lock> {
        self.sealed.as_ref().map(|sealed| &sealed.lock)
    }

    /// Opens a sealed file, by the data key that its lock names.
    pub(crate) fn open(mut self, name: &str, key: &DataKey) -> std::result::Result<Self, &'static str> {
        let Some(Sealed { lock, blocks }) = self.sealed.take() else { return Ok(self) };
        let cipher = key.unlock(&lock, name);
        if !cipher.is_proven(blocks.len() as u64, &self.end.unproven(), &self.end.proof) {
            return Err("was not sealed as the file of this name");
        }
        for (number, frame) in (0..).zip(blocks) {
            let bytes = cipher.open(number, &frame.bytes).ok_or("has a block that was not sealed for it")?;
            self.blocks.push(unpack(&Frame { bytes, ..frame })?);
        }
        Ok(self)
    }

    /// What it holds, in its order.
    ///
    /// # Errors
    /// If a block holds something else than entries, which no checksum tells, or if it is still sealed.
    pub fn entries(self) -> impl Iterator<Item = Result<Entry>> {
        let closed = self.sealed.map(|_| Err(BackupError::damaged("a sealed file was not opened")));
        closed.into_iter().chain(self.blocks.into_iter().flat_map(|mut block| {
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

fn unpack(frame: &Frame) -> std::result::Result<Bytes, &'static str> {
    let block =
        lz4_flex::block::decompress(&frame.bytes, frame.unpacked).map_err(|_| "has a block that does not unpack")?;
    if block.len() == frame.unpacked { Ok(block.into()) } else { Err("has a block of another length than it says") }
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
        assert_eq!(read_end(&file), Some(end));
        file
    }

    proptest! {
        #[test]
        fn what_was_written_is_read(values in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..300), 0..40)) {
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
    fn a_sealed_file_tells_nothing_and_opens_under_its_name_alone() {
        let key = DataKey::new(&[1; 32], "sealed".into()).unwrap();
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
        let opened = Part::read(&file).unwrap().open("a", &key).unwrap();
        assert_eq!(opened.entries().collect::<Result<Vec<_>>>().unwrap(), entries);
        assert!(Part::read(&file).unwrap().open("b", &key).unwrap_err().contains("this name"));
        let mut cut = Part::read(&file).unwrap();
        cut.sealed.as_mut().unwrap().blocks.pop();
        assert!(cut.open("a", &key).is_err(), "a block is missing");
        let mut swapped = Part::read(&file).unwrap();
        swapped.sealed.as_mut().unwrap().blocks.reverse();
        assert!(swapped.open("a", &key).unwrap_err().contains("not sealed for it"));
    }

    #[test]
    fn no_byte_can_change_and_none_can_be_missing() {
        let key = DataKey::new(&[1; 32], "sealed".into()).unwrap();
        let mut sealed = PartWriter::named("a", Some(&key));
        sealed.push(&entry("a", vec![1; 30]));
        changed_or_cut_is_found(&sealed.finish(Bytes::new()).0);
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
