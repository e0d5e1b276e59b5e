//! The payload of `DUMP` and `RESTORE`: a type byte, one value as in an RDB file, the format's version and a checksum.
//! The payload of `FUNCTION DUMP` has a record for each library instead of the value.
//!
//! Not here: whole files (records).

use bytes::Bytes;

use super::check::{CRC64, Family, REDIS_NEWEST, VALKEY_NEWEST};
use super::hash::Templates;
use super::input::Input;
use super::output::{Output, REDIS_7_0};
use super::typed::Typed;
use super::{invariants, value};
use crate::error::DumpError;

/// Valkey numbers its own formats from here on. Its earlier formats are those of Redis.
const VALKEY_FIRST_VERSION: u16 = 80;
/// The record that holds the source of a function library.
const LIBRARY: u8 = 245;

/// Why a payload from a client is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PayloadError {
    /// The version is unknown, or the checksum does not match.
    #[error("the payload has an unknown version or a wrong checksum")]
    Footer,
    /// The content is not a valid value.
    #[error("the payload is malformed")]
    Malformed,
    /// The decoded content exceeds the caller's memory budget.
    #[error("the decoded payload is too large")]
    TooLarge,
}

/// A value that `DUMP` serialized.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Payload {
    /// The value with its type.
    pub value: Typed,
    /// Whether the value is a stream with idempotency state, which is left out.
    pub had_idempotency: bool,
}

impl Payload {
    /// Reads a payload that a server has accepted. The checksum is not verified again.
    pub fn read(bytes: &[u8]) -> Result<Self, DumpError> {
        let (mut input, version) = open(bytes).ok_or(DumpError::CutShort)?;
        Self::decode(&mut input, version)
    }

    /// Reads a payload from a client, in about `budget_bytes` of memory. Verifies the version, the checksum, and the
    /// invariants of the value's type.
    pub fn read_untrusted(bytes: &[u8], budget_bytes: u64) -> Result<Self, PayloadError> {
        let (mut input, version) = open_untrusted(bytes, budget_bytes)?;
        let payload = Self::decode(&mut input, version).ok();
        payload.filter(|payload| invariants::hold(&payload.value)).ok_or_else(|| refusal(&input))
    }

    /// Serializes a value in the oldest format that can hold it. Returns `None` for [`Typed::Unread`].
    #[must_use]
    pub fn write(value: &Typed) -> Option<Bytes> {
        let mut output = Output::default();
        let version = output.value(value)?;
        Some(with_footer(output, version))
    }

    /// Reads the sources in a payload of `FUNCTION DUMP` from a client, in about `budget_bytes` of memory.
    pub fn read_libraries(bytes: &[u8], budget_bytes: u64) -> Result<Vec<Bytes>, PayloadError> {
        let (mut input, _) = open_untrusted(bytes, budget_bytes)?;
        let mut sources = Vec::new();
        while !input.is_at_end() {
            if input.byte().ok() != Some(LIBRARY) {
                return Err(PayloadError::Malformed);
            }
            sources.push(input.string().map_err(|_| refusal(&input))?);
        }
        Ok(sources)
    }

    /// Serializes the sources of function libraries for `FUNCTION RESTORE`.
    #[must_use]
    pub fn write_libraries(sources: &[Bytes]) -> Bytes {
        let mut output = Output::default();
        for source in sources {
            output.0.push(LIBRARY);
            output.string(source);
        }
        with_footer(output, REDIS_7_0)
    }

    fn decode(input: &mut Input<&[u8]>, version: u16) -> Result<Self, DumpError> {
        let family = if version < VALKEY_FIRST_VERSION { Family::Redis } else { Family::Valkey };
        let kind = input.byte()?;
        let value = value::read(input, family, kind, &Templates::new())?;
        if !input.is_at_end() {
            return Err(input.damaged("more bytes follow the value"));
        }
        Ok(Self { had_idempotency: value.had_idempotency(), value: Typed::of(value, input)? })
    }
}

/// Returns a payload's content and version.
fn open(bytes: &[u8]) -> Option<(Input<&[u8]>, u16)> {
    let (body, [low, high, ..]) = bytes.split_last_chunk::<10>()?;
    Some((Input::new(body, 0, body.len() as u64), u16::from_le_bytes([*low, *high])))
}

fn open_untrusted(bytes: &[u8], budget_bytes: u64) -> Result<(Input<&[u8]>, u16), PayloadError> {
    let (input, version) = open(bytes).ok_or(PayloadError::Footer)?;
    let (covered, checksum) = bytes.split_last_chunk::<8>().ok_or(PayloadError::Footer)?;
    let newest = if version < VALKEY_FIRST_VERSION { REDIS_NEWEST } else { VALKEY_NEWEST };
    if u32::from(version) > newest || CRC64.checksum(covered) != u64::from_le_bytes(*checksum) {
        return Err(PayloadError::Footer);
    }
    Ok((input.with_budget(budget_bytes), version))
}

fn refusal(input: &Input<&[u8]>) -> PayloadError {
    if input.is_over_budget() { PayloadError::TooLarge } else { PayloadError::Malformed }
}

fn with_footer(Output(mut bytes): Output, version: u16) -> Bytes {
    bytes.reserve_exact(size_of::<u16>() + size_of::<u64>());
    bytes.extend(version.to_le_bytes());
    let checksum = CRC64.checksum(&bytes);
    bytes.extend(checksum.to_le_bytes());
    bytes.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(body: &[u8], version: u8) -> Result<Payload, DumpError> {
        Payload::read(&[body, &[version], &[0; 9]].concat())
    }

    #[test]
    fn the_version_selects_the_type_numbers_of_redis_or_valkey() {
        let hash = b"\x16\x01\x01a\x01x\x07\0\0\0\0\0\0\0";
        assert_eq!(read(hash, 80).expect("valid").value, Typed::Hash(vec![("a".into(), "x".into(), Some(7))]));
        assert!(matches!(read(hash, 12), Err(DumpError::Unknown { kind: 22, .. })));
    }

    #[test]
    fn a_payload_must_hold_exactly_one_value() {
        assert_eq!(read(b"\0\x02ab", 9).expect("valid").value, Typed::String("ab".into()));
        assert!(matches!(read(b"\0\x01ab", 9), Err(DumpError::Damaged { .. })));
        assert!(matches!(read(b"\0\x03ab", 9), Err(DumpError::CutShort)));
        assert!(matches!(Payload::read(b"short"), Err(DumpError::CutShort)));
    }

    #[test]
    fn stream_settings_other_than_the_defaults_are_idempotency_state() {
        for (seconds, ids, expected) in [(100, 100, false), (9, 100, true), (100, 9, true)] {
            // An empty stream without groups, its two settings, no producers and two counters.
            let stream = [&[27][..], &[0; 10], &[0x40, seconds, 0x40, ids], &[0; 3]].concat();
            assert_eq!(read(&stream, 14).expect("valid").had_idempotency, expected);
        }
    }
}
