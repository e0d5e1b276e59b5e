//! Varints and length-prefixed byte strings, the building blocks of stored Redis collections.

use std::ops::Range;

use bytes::{Buf as _, Bytes};

use crate::errors::{Result, damaged};

pub(super) fn put_number(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Removes a varint from the start of `rest`.
#[inline]
pub(super) fn take_number(rest: &mut &[u8]) -> Option<u64> {
    let (number, tail) = match *rest {
        [number @ ..0x80, tail @ ..] => (u64::from(*number), tail),
        long => split_long_number(long)?,
    };
    *rest = tail;
    Some(number)
}

/// Not inlined, so that the common case of one byte is. It takes the slice by value, so that the caller can keep its own
/// in registers.
#[cold]
#[inline(never)]
fn split_long_number(mut bytes: &[u8]) -> Option<(u64, &[u8])> {
    if let [low, high @ ..0x80, tail @ ..] = bytes {
        return Some((u64::from(low & 0x7f) | u64::from(*high) << 7, tail));
    }
    Some((prost::encoding::decode_varint(&mut bytes).ok()?, bytes))
}

/// Removes a varint from the start of `rest`, without checking that it fits 64 bits.
#[inline]
pub(super) fn skip_number(rest: &mut &[u8]) -> Option<()> {
    while *rest.split_off_first()? >= 0x80 {}
    Some(())
}

/// Removes a length-prefixed byte string from the start of `rest`.
#[inline]
pub(super) fn take_bytes<'b>(rest: &mut &'b [u8]) -> Option<&'b [u8]> {
    let length = usize::try_from(take_number(rest)?).ok()?;
    rest.split_off(..length)
}

/// Returns a part of a page, by offsets that were recorded while it was decoded.
pub(super) fn part<'b>(stored: &'b [u8], range: &Range<u32>) -> &'b [u8] {
    stored.get(range.start as usize..range.end as usize).expect("the offsets come from decoding these bytes")
}

/// Copies the unchanged parts of a page to its next version, adjacent parts at once.
pub(super) struct RunCopier<'b> {
    stored: &'b [u8],
    /// The parts that have yet to be copied.
    run: Range<u32>,
}

impl<'b> RunCopier<'b> {
    pub(super) fn new(stored: &'b [u8]) -> Self {
        Self { stored, run: 0..0 }
    }

    pub(super) fn copy(&mut self, next: Range<u32>, out: &mut Vec<u8>) {
        if next.start != self.run.end {
            self.flush(out);
            self.run.start = next.start;
        }
        self.run.end = next.end;
    }

    /// Must precede any other write to `out`, and follow the last part.
    pub(super) fn flush(&mut self, out: &mut Vec<u8>) {
        out.extend_from_slice(part(self.stored, &self.run));
        self.run.start = self.run.end;
    }
}

/// A cursor over the bytes that remain to be decoded.
pub(super) struct Reader(pub(super) Bytes);

impl Reader {
    pub(super) fn number(&mut self) -> Result<u64> {
        let mut rest = self.0.as_ref();
        let number = take_number(&mut rest).ok_or_else(damaged)?;
        self.0.advance(self.0.len() - rest.len());
        Ok(number)
    }

    pub(super) fn bytes(&mut self) -> Result<Bytes> {
        let length = usize::try_from(self.number()?).ok().filter(|length| *length <= self.0.len());
        Ok(self.0.split_to(length.ok_or_else(damaged)?))
    }
}
