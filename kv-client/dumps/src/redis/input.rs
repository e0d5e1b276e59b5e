//! Reads RDB primitives: bytes, numbers, lengths and strings.
//!
//! Invariant: no allocation is larger than the rest of the file could fill.
//!
//! Not here: listpacks and other compact encodings (packed).

use std::io::{BufReader, Read};

use bytes::Bytes;

use super::lzf;
use crate::error::DumpError;

const BUFFER_BYTES: usize = 256 << 10;
/// The estimated memory of a decoded element, without its content.
const ELEMENT_BYTES: u64 = 64;

/// A sequential, bounds-checked reader over a dump's records.
#[derive(Debug)]
pub(super) struct Input<R> {
    source: BufReader<R>,
    at: u64,
    end: u64,
    /// The memory that decoded data may still use, or `None` once the budget was exceeded.
    budget: Option<u64>,
}

/// A decoded length prefix.
enum Length {
    Plain(u64),
    /// The number of a special string encoding: an integer or LZF.
    Special(u8),
}

impl<R: Read> Input<R> {
    /// Wraps a source that is positioned at offset `at` and whose records end at `end`.
    pub(super) fn new(source: R, at: u64, end: u64) -> Self {
        let capacity = usize::try_from(end).map_or(BUFFER_BYTES, |end| end.min(BUFFER_BYTES));
        Self { source: BufReader::with_capacity(capacity, source), at, end, budget: Some(u64::MAX) }
    }

    /// Limits the memory of the decoded data, which compression makes far larger than the input.
    pub(super) fn with_budget(self, bytes: u64) -> Self {
        Self { budget: Some(bytes), ..self }
    }

    pub(super) fn is_over_budget(&self) -> bool {
        self.budget.is_none()
    }

    pub(super) fn charge_elements(&mut self, count: usize) -> Result<(), DumpError> {
        self.charge(ELEMENT_BYTES.saturating_mul(count as u64))
    }

    fn charge(&mut self, bytes: u64) -> Result<(), DumpError> {
        self.budget = self.budget.and_then(|left| left.checked_sub(bytes));
        self.budget.map(drop).ok_or_else(|| self.damaged("a value is too large for memory"))
    }

    /// Returns the current byte offset.
    pub(super) fn at(&self) -> u64 {
        self.at
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.at == self.end
    }

    pub(super) fn damaged(&self, what: &'static str) -> DumpError {
        DumpError::Damaged { at: self.at, what }
    }

    pub(super) fn array<const N: usize>(&mut self) -> Result<[u8; N], DumpError> {
        self.advance(N as u64)?;
        let mut array = [0; N];
        self.source.read_exact(&mut array)?;
        Ok(array)
    }

    pub(super) fn byte(&mut self) -> Result<u8, DumpError> {
        let [byte] = self.array()?;
        Ok(byte)
    }

    /// Reads a little-endian 64-bit integer, such as a time in milliseconds.
    pub(super) fn signed(&mut self) -> Result<i64, DumpError> {
        self.array().map(i64::from_le_bytes)
    }

    pub(super) fn float(&mut self) -> Result<f64, DumpError> {
        self.array().map(f64::from_le_bytes)
    }

    pub(super) fn bytes(&mut self, count: u64) -> Result<Bytes, DumpError> {
        self.advance(count)?;
        self.charge(count)?;
        let mut bytes = vec![0; usize::try_from(count).map_err(|_| self.damaged("a string is too long for memory"))?];
        self.source.read_exact(&mut bytes)?;
        Ok(bytes.into())
    }

    pub(super) fn skip(&mut self, count: u64) -> Result<(), DumpError> {
        self.advance(count)?;
        let skipped = std::io::copy(&mut self.source.by_ref().take(count), &mut std::io::sink())?;
        if skipped == count { Ok(()) } else { Err(DumpError::CutShort) }
    }

    /// Reads a length-encoded integer.
    pub(super) fn length(&mut self) -> Result<u64, DumpError> {
        match self.length_or_special()? {
            Length::Plain(length) => Ok(length),
            Length::Special(_) => Err(self.damaged("expected a number, found a string")),
        }
    }

    pub(super) fn skip_lengths(&mut self, count: usize) -> Result<(), DumpError> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    pub(super) fn string(&mut self) -> Result<Bytes, DumpError> {
        self.charge_elements(1)?;
        match self.length_or_special()? {
            Length::Plain(length) => self.bytes(length),
            Length::Special(0) => self.array().map(i8::from_le_bytes).map(decimal),
            Length::Special(1) => self.array().map(i16::from_le_bytes).map(decimal),
            Length::Special(2) => self.array().map(i32::from_le_bytes).map(decimal),
            Length::Special(3) => self.compressed(),
            Length::Special(_) => Err(self.damaged("unknown string encoding")),
        }
    }

    fn compressed(&mut self) -> Result<Bytes, DumpError> {
        let packed = self.length()?;
        let length = self.length()?;
        let packed = self.bytes(packed)?;
        self.charge(length)?;
        let unpacked = usize::try_from(length).ok().and_then(|length| lzf::unpack(&packed, length));
        unpacked.map(Bytes::from).ok_or_else(|| self.damaged("invalid LZF-compressed string"))
    }

    /// Reads a count, then that many groups of `per_group` strings.
    pub(super) fn strings(&mut self, per_group: u64) -> Result<Vec<Bytes>, DumpError> {
        let count = self.length()?.saturating_mul(per_group);
        (0..count).map(|_| self.string()).collect()
    }

    /// Reads a string and decodes its elements with `layout`.
    pub(super) fn packed(&mut self, layout: fn(Bytes) -> Option<Vec<Bytes>>) -> Result<Vec<Bytes>, DumpError> {
        let elements = layout(self.string()?).ok_or_else(|| self.damaged("invalid collection encoding"))?;
        self.charge_elements(elements.len())?;
        Ok(elements)
    }

    /// Reads a length prefix. Its top two bits select a 6-bit length, a 14-bit length, a 32- or 64-bit length, or a
    /// special string encoding.
    fn length_or_special(&mut self) -> Result<Length, DumpError> {
        let first = self.byte()?;
        let low = first & 0x3f;
        Ok(match first >> 6 {
            0 => Length::Plain(low.into()),
            1 => Length::Plain(u16::from_be_bytes([low, self.byte()?]).into()),
            2 if low == 0 => Length::Plain(self.array().map(u32::from_be_bytes)?.into()),
            2 if low == 1 => Length::Plain(self.array().map(u64::from_be_bytes)?),
            3 => Length::Special(low),
            _ => return Err(self.damaged("unknown length encoding")),
        })
    }

    fn advance(&mut self, count: u64) -> Result<(), DumpError> {
        let at = self.at.checked_add(count).filter(|at| *at <= self.end);
        self.at = at.ok_or(DumpError::CutShort)?;
        Ok(())
    }
}

/// Returns the decimal text of an integer-encoded string.
pub(super) fn decimal(number: impl Into<i64>) -> Bytes {
    number.into().to_string().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn input(bytes: &[u8]) -> Input<&[u8]> {
        Input::new(bytes, 0, bytes.len() as u64)
    }

    #[test]
    fn lengths_take_as_many_bytes_as_they_need() {
        for (bytes, length) in [
            (&[0x3f][..], 63),
            (&[0x7f, 0xff], 16_383),
            (&[0x80, 0, 1, 0, 0], 65_536),
            (&[0x81, 0, 0, 0, 1, 0, 0, 0, 0], 1 << 32),
        ] {
            let mut input = input(bytes);
            assert_eq!(input.length().ok(), Some(length));
            assert!(input.is_at_end());
        }
    }

    #[test]
    fn numbers_and_compressed_strings_become_text() {
        for (bytes, text) in [
            (&[2, b'o', b'k'][..], "ok"),
            (&[0xc0, 0xff], "-1"),
            (&[0xc1, 0, 0x80], "-32768"),
            (&[0xc2, 0xff, 0xff, 0xff, 0x7f], "2147483647"),
            (&[0xc3, 4, 5, 0, b'a', 2 << 5, 0], "aaaaa"),
        ] {
            assert_eq!(input(bytes).string().ok().as_deref(), Some(text.as_bytes()));
        }
    }

    #[test]
    fn a_length_beyond_the_end_allocates_nothing() {
        let huge = [0x81, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, b'a'];
        assert!(matches!(input(&huge).string(), Err(DumpError::CutShort)));
    }
}
