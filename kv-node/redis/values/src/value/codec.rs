//! Varints and length-prefixed byte strings, the building blocks of stored Redis collections.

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
    if let [number @ ..0x80, tail @ ..] = *rest {
        *rest = tail;
        return Some(u64::from(*number));
    }
    take_long_number(rest)
}

/// Not inlined, so that the common case of one byte is.
#[inline(never)]
fn take_long_number(rest: &mut &[u8]) -> Option<u64> {
    if let [low, high @ ..0x80, tail @ ..] = *rest {
        *rest = tail;
        return Some(u64::from(low & 0x7f) | u64::from(*high) << 7);
    }
    prost::encoding::decode_varint(rest).ok()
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
