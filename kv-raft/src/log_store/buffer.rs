//! The log writer's output buffer, which is aligned and padded to whole blocks as direct I/O requires.
//!
//! Not here: the buffer's contents (`record`, `disk`).

use std::io;

use bytes::{BufMut, BytesMut};

use super::cipher::Cipher;
use super::record::{self, BLOCK_BYTES, RECORD_HEADER_BYTES};

/// Capacity beyond this is freed after a large write.
const KEPT_BYTES: usize = 1 << 20;

/// A reusable block-aligned buffer.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    bytes: BytesMut,
    start: usize,
}

impl Buffer {
    /// Clears the buffer and reserves about `expected` bytes.
    pub(super) fn begin(&mut self, expected: usize) {
        let wanted = record::blocks(expected) + 2 * BLOCK_BYTES;
        self.bytes.clear();
        if self.bytes.capacity() < wanted || self.bytes.capacity() > wanted.max(KEPT_BYTES) {
            self.bytes = BytesMut::with_capacity(wanted);
        }
        self.start = self.bytes.as_ptr().align_offset(BLOCK_BYTES);
        self.bytes.put_bytes(0, self.start);
    }

    /// Like [`Buffer::begin`], but leaves space for a record header.
    pub(super) fn begin_record(&mut self, expected: usize) {
        self.begin(RECORD_HEADER_BYTES + expected);
        self.bytes.put_bytes(0, RECORD_HEADER_BYTES);
    }

    /// Returns the buffer to append to.
    pub(super) fn out(&mut self) -> &mut BytesMut {
        &mut self.bytes
    }

    /// Returns the length in bytes after adding `more`, rounded up to whole blocks.
    pub(super) fn blocks(&self, more: usize) -> usize {
        record::blocks(self.bytes.len() - self.start + more)
    }

    /// Bytes of operations put into the record so far.
    pub(super) fn operations(&self) -> usize {
        self.bytes.len() - self.start - RECORD_HEADER_BYTES
    }

    /// Encrypts the operations of the record.
    pub(super) fn encrypt(&mut self, sequence: u64, cipher: &Cipher) -> io::Result<()> {
        cipher.encrypt(sequence, &mut self.bytes, self.start + RECORD_HEADER_BYTES)
    }

    /// Fills the header of the record.
    pub(super) fn seal(&mut self, sequence: u64, salt: u32) {
        if let Some(record) = self.bytes.get_mut(self.start..) {
            record::seal(record, sequence, salt);
        }
    }

    /// Pads the contents with zeros to a block boundary and returns them.
    pub(super) fn finish(&mut self) -> &[u8] {
        let length = self.bytes.len() - self.start;
        self.bytes.put_bytes(0, record::blocks(length) - length);
        if self.bytes.as_ptr().wrapping_add(self.start).align_offset(BLOCK_BYTES) != 0 {
            // The buffer outgrew its estimate and lost its alignment when it was reallocated.
            let moved = self.bytes.split_off(self.start);
            self.begin(moved.len());
            self.bytes.put_slice(&moved);
        }
        self.written()
    }

    /// Returns the last result of [`Buffer::finish`].
    pub(super) fn written(&self) -> &[u8] {
        self.bytes.get(self.start..).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_buffer_yields_whole_aligned_blocks_even_beyond_its_expected_size() {
        let mut buffer = Buffer::default();
        for (expected, bytes) in [(0, 1), (100, 100), (100, 9_000), (4_096, 4_096), (10, 3 << 20), (10, 10)] {
            buffer.begin(expected);
            buffer.out().put_bytes(7, bytes);
            let written = buffer.finish();
            assert_eq!((written.len(), written.as_ptr().align_offset(BLOCK_BYTES)), (record::blocks(bytes), 0));
            assert!(written[..bytes].iter().all(|byte| *byte == 7) && written[bytes..].iter().all(|byte| *byte == 0));
        }
    }
}
