//! Finds the end of a RocksDB manifest whose last append was torn by a power loss.
//!
//! A file system may store a file's new length before its data, so that the file ends in zeros. RocksDB takes them for
//! corruption if they start inside a record, or if decryption turns them into noise. It tolerates a manifest that ends
//! early, so the file system ends the manifest before the torn record.
//!
//! A manifest consists of blocks of 32 KiB. Each holds whole records, and up to six bytes of padding:
//!
//! ```text
//! record:  masked CRC32C of type and payload (4), length of the payload (2), type (1), payload    (little endian)
//! ```
//!
//! Invariants: a record with a valid checksum is never hidden, even if it ends in zeros; an invalid record is hidden
//! only if the zeros explain its checksum; the file is not changed, because RocksDB starts a new manifest when it opens.
//!
//! Not here: reporting damage, which RocksDB does, except for the damage that would hang its reader.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use crate::cipher::{FileCipher, as_path, is_manifest};

const BLOCK_BYTES: u64 = 32 << 10;
const RECORD_HEADER_BYTES: usize = 7;

/// RocksDB rotates each checksum and adds this constant before it stores the checksum.
const CHECKSUM_MASK: u32 = 0xa282_ead8;
const CHECKSUM_ROTATION_BITS: u32 = 15;

/// The polynomial of CRC32C, with its bits reversed.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// The record types of recycled logs. No manifest has them, and RocksDB's reader loops forever on such a record.
const RECYCLABLE_TYPES: [u8; 6] = [5, 6, 7, 8, 11, 131];

/// The message for a record that RocksDB must not read. RocksDB passes it on as an I/O error.
pub const DAMAGED_RECORD: &str = "the type of one of its records is damaged";

/// Returns how many bytes of a file's content RocksDB may read: `u64::MAX`, unless it is a manifest with a torn tail.
pub(crate) fn read_limit(cipher: &FileCipher, path: &[u8]) -> io::Result<u64> {
    let path = as_path(path);
    if !is_manifest(path) {
        return Ok(u64::MAX);
    }
    let file = File::open(path)?;
    let header_bytes = cipher.header().len() as u64;
    let content_bytes = file.metadata()?.len().saturating_sub(header_bytes);
    let mut limit = u64::MAX;
    // Whether all later blocks hold only zeros.
    let mut is_tail = true;
    for start in (0..content_bytes.div_ceil(BLOCK_BYTES)).rev().map(|number| number * BLOCK_BYTES) {
        let mut block = vec![0; BLOCK_BYTES.min(content_bytes - start) as usize];
        file.read_exact_at(&mut block, header_bytes + start)?;
        let zeros_from = block.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        cipher.apply(header_bytes + start, &mut block).map_err(io::Error::other)?;
        let has_zero_tail = is_tail && start + (zeros_from as u64) < content_bytes;
        if let Some(intact) = intact_bytes(&block, zeros_from).filter(|_| has_zero_tail) {
            limit = start + intact as u64;
        } else if first_invalid(&block).is_some_and(|record| RECYCLABLE_TYPES.contains(&record.kind)) {
            return Err(io::Error::other(DAMAGED_RECORD));
        }
        is_tail &= zeros_from == 0;
    }
    Ok(limit)
}

/// A record as its header describes it. The offsets are those in its block.
struct Record {
    start: usize,
    end: usize,
    kind: u8,
    checksum: u32,
}

impl Record {
    /// The checksum covers the bytes from this offset to the record's end.
    fn type_offset(&self) -> usize {
        self.start + RECORD_HEADER_BYTES - 1
    }
}

/// Returns the first record of a decrypted block that is incomplete or fails its checksum.
fn first_invalid(block: &[u8]) -> Option<Record> {
    let mut start = 0;
    loop {
        let &[checksum @ .., low, high, kind] = block.get(start..)?.first_chunk::<RECORD_HEADER_BYTES>()?;
        let checksum = u32::from_le_bytes(checksum).wrapping_sub(CHECKSUM_MASK).rotate_left(CHECKSUM_ROTATION_BITS);
        let end = start + RECORD_HEADER_BYTES + usize::from(u16::from_le_bytes([low, high]));
        let record = Record { start, end, kind, checksum };
        if block.get(record.type_offset()..end).is_none_or(|covered| crc32c::crc32c(covered) != checksum) {
            return Some(record);
        }
        start = end;
    }
}

/// Returns the length of a decrypted block before its torn record, or `None` if the block has other damage. On disk,
/// the file has only zeros from the block's offset `zeros_from` on.
fn intact_bytes(block: &[u8], zeros_from: usize) -> Option<usize> {
    let Some(record) = first_invalid(block) else { return Some(block.len()) };
    // Without its type, a record has no reliable length either.
    let Some(written) = block.get(record.type_offset()..zeros_from).filter(|written| !written.is_empty()) else {
        return Some(record.start);
    };
    let is_torn = (zeros_from + 1..=block.len()).contains(&record.end)
        && can_complete(written, record.end - zeros_from, record.checksum);
    is_torn.then_some(record.start)
}

/// Returns whether some `missing` bytes after `written` yield the CRC32C `checksum`. This tells a torn record from a
/// damaged one that ends in a few zeros by chance. Four bytes can yield any checksum.
fn can_complete(written: &[u8], missing: usize, checksum: u32) -> bool {
    if missing >= size_of::<u32>() {
        return true;
    }
    // Running the CRC backwards leaves its state after `written`, with the missing bytes XORed into the low bits.
    let bits = 8 * missing;
    let step_back = |state: u32, _| if state >> 31 == 1 { ((state ^ POLYNOMIAL) << 1) | 1 } else { state << 1 };
    ((0..bits).fold(!checksum, step_back) ^ !crc32c::crc32c(written)) >> bits == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAYLOAD_BYTES: u8 = 20;
    const RECORD_BYTES: usize = RECORD_HEADER_BYTES + PAYLOAD_BYTES as usize;

    /// Returns three records, followed by the noise to which `tail_bytes` zeros decrypt.
    fn block(tail_bytes: usize) -> Vec<u8> {
        let covered: Vec<u8> = (1..=PAYLOAD_BYTES + 1).collect();
        let checksum = crc32c::crc32c(&covered).rotate_right(CHECKSUM_ROTATION_BITS).wrapping_add(CHECKSUM_MASK);
        let mut block = [&checksum.to_le_bytes()[..], &[PAYLOAD_BYTES, 0], &covered].concat().repeat(3);
        block.resize(block.len() + tail_bytes, 0xa5);
        block
    }

    #[test]
    fn a_record_that_is_torn_at_any_byte_is_hidden() {
        for tail_bytes in [0, 100] {
            for zeros_from in 1..3 * RECORD_BYTES {
                let mut block = block(tail_bytes);
                block[zeros_from..].iter_mut().for_each(|byte| *byte ^= 0x5a);
                assert_eq!(intact_bytes(&block, zeros_from), Some(zeros_from / RECORD_BYTES * RECORD_BYTES));
            }
        }
    }

    #[test]
    fn a_valid_record_with_ciphertext_that_ends_in_zeros_is_kept() {
        for tail_bytes in [0, 100] {
            for zeros_from in 1..=3 * RECORD_BYTES {
                assert_eq!(intact_bytes(&block(tail_bytes), zeros_from), Some(3 * RECORD_BYTES));
            }
        }
    }

    #[test]
    fn damage_is_not_mistaken_for_a_torn_record() {
        for zeros_by_chance in 0..3 {
            let zeros_from = 3 * RECORD_BYTES - zeros_by_chance;
            for bit in 0..8 * zeros_from {
                let mut block = block(0);
                block[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(intact_bytes(&block, zeros_from), None, "bit {bit}, {zeros_by_chance} zeros");
            }
        }
    }
}
