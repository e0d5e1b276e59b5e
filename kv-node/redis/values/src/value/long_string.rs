//! Strings that do not fit a row. Such a string is a list of fixed-size chunks, so that SETBIT, APPEND and GETRANGE
//! touch only the chunks that they need.
//!
//! The collection's summary holds the length. A chunk may be stored shorter than its size, and then ends in zeros, so a
//! sparse bitmap takes little space.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use super::Collection;
use crate::errors::{Result, damaged};
use crate::limits::STRING_BYTES_MAX;

/// Part of the storage format.
const CHUNK_BYTES: usize = 16 << 10;

/// A view of a collection as a string.
pub(crate) struct LongString<'c>(pub(crate) &'c mut Collection);

impl LongString<'_> {
    pub(crate) fn len(&self) -> usize {
        self.0.summary().first_chunk().map_or(0, |length| u32::from_be_bytes(*length) as usize).min(STRING_BYTES_MAX)
    }

    /// Returns a byte range, which must lie within the string.
    pub(crate) fn read(&mut self, range: Range<usize>) -> Result<Bytes> {
        if range.len() > CHUNK_BYTES {
            self.0.main.expect_range((range.start / CHUNK_BYTES) as u64..range.end.div_ceil(CHUNK_BYTES) as u64)?;
        }
        let mut bytes = Vec::with_capacity(range.len());
        for (index, part) in chunks(range) {
            let chunk = self.chunk(index)?;
            let end = bytes.len() + part.len();
            bytes.extend_from_slice(chunk.get(part.start..part.end.min(chunk.len())).unwrap_or_default());
            bytes.resize(end, 0);
        }
        Ok(bytes.into())
    }

    /// Calls `visitor` with consecutive pieces of the whole string, without keeping them in memory.
    pub(crate) fn visit(&self, mut visitor: impl FnMut(&[u8])) -> Result<()> {
        static ZEROS: [u8; CHUNK_BYTES] = [0; CHUNK_BYTES];
        let mut left = self.len();
        self.0.main.visit(0..left.div_ceil(CHUNK_BYTES) as u64, |(_, chunk)| {
            let size = left.min(CHUNK_BYTES);
            left -= size;
            visitor(chunk.get(..size).unwrap_or(&chunk));
            visitor(ZEROS.get(chunk.len()..size).unwrap_or_default());
            Ok(())
        })?;
        if left == 0 { Ok(()) } else { Err(damaged()) }
    }

    /// Overwrites the bytes at `offset`, and extends the string with zeros if it ends before that.
    pub(crate) fn write(&mut self, offset: usize, mut bytes: Bytes) -> Result<()> {
        let end = offset + bytes.len();
        let length = self.len().max(end);
        self.0.set_summary(Bytes::copy_from_slice(&(length as u32).to_be_bytes()));
        for _ in self.0.main.len()..length.div_ceil(CHUNK_BYTES) as u64 {
            self.0.main.insert_at(u64::MAX, Default::default())?;
        }
        for (index, part) in chunks(offset..end) {
            let mut chunk = bytes.split_to(part.len());
            if part.len() < CHUNK_BYTES {
                chunk = overwrite(self.chunk(index)?, part.start, &chunk);
            }
            self.0.main.replace_at(index, (Bytes::new(), chunk))?;
        }
        Ok(())
    }

    fn chunk(&mut self, index: u64) -> Result<Bytes> {
        Ok(self.0.main.at(index)?.ok_or_else(damaged)?.1)
    }
}

/// Returns `string` with `bytes` at `offset`, padded with zeros. It is copied only if its buffer is shared.
pub(crate) fn overwrite(string: Bytes, offset: usize, bytes: &[u8]) -> Bytes {
    let mut string = BytesMut::from(string);
    let end = offset + bytes.len();
    string.resize(string.len().max(end), 0);
    string.get_mut(offset..end).expect("the string was just extended").copy_from_slice(bytes);
    string.into()
}

/// Returns the index of each chunk that a byte range overlaps, with the overlap relative to that chunk.
fn chunks(range: Range<usize>) -> impl Iterator<Item = (u64, Range<usize>)> {
    let overlaps = (range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES)).map(move |index| {
        let start = index * CHUNK_BYTES;
        (index as u64, range.start.saturating_sub(start)..CHUNK_BYTES.min(range.end - start))
    });
    overlaps.filter(|(_, part)| !part.is_empty())
}
