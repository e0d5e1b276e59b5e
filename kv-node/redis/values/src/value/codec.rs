//! Varints and length-prefixed byte strings, the building blocks of stored Redis collections.

use bytes::{BufMut as _, Bytes};

use crate::errors::{Result, damaged};

pub(super) fn put_number(out: &mut Vec<u8>, number: u64) {
    prost::encoding::encode_varint(number, out);
}

pub(super) fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    put_number(out, bytes.len() as u64);
    out.put_slice(bytes);
}

/// A cursor over the bytes that remain to be decoded.
pub(super) struct Reader(pub(super) Bytes);

impl Reader {
    pub(super) fn number(&mut self) -> Result<u64> {
        prost::encoding::decode_varint(&mut self.0).map_err(|_| damaged())
    }

    pub(super) fn bytes(&mut self) -> Result<Bytes> {
        let length = usize::try_from(self.number()?).ok().filter(|length| *length <= self.0.len());
        Ok(self.0.split_to(length.ok_or_else(damaged)?))
    }
}
