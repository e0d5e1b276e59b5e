//! Stream entry IDs, in their text form (`ms-sequence`) and their sortable binary form.

use std::fmt;

use bytes::{Buf as _, Bytes};
use kv_resp::Reply;

use crate::errors::{CommandError, Result, damaged, error};

const INVALID: CommandError = error("ERR Invalid stream ID specified as stream command argument");

/// An entry ID: milliseconds in the upper 64 bits, and a sequence number in the lower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Id(pub(super) u128);

impl Id {
    pub(super) const MIN: Self = Self(0);
    pub(super) const MAX: Self = Self(u128::MAX);

    pub(super) fn new(ms: u64, sequence: u64) -> Self {
        Self(u128::from(ms) << 64 | u128::from(sequence))
    }

    pub(super) fn ms(self) -> u64 {
        (self.0 >> 64) as u64
    }

    pub(super) fn next(self) -> Option<Self> {
        self.0.checked_add(1).map(Self)
    }

    /// Parses an ID such as `5-1`. `5` is short for `5-0`.
    pub(super) fn parse(text: &[u8]) -> Result<Self> {
        Self::parse_with(text, 0)
    }

    /// Parses an ID, `-` or `+`. `sequence` is the default sequence number.
    pub(super) fn bound(text: &[u8], sequence: u64) -> Result<Self> {
        match text {
            b"-" => Ok(Self::MIN),
            b"+" => Ok(Self::MAX),
            _ => Self::parse_with(text, sequence),
        }
    }

    /// Parses the lower bound of a range. The prefix `(` makes it exclusive.
    pub(super) fn start(text: &[u8]) -> Result<Self> {
        let Some(open) = text.strip_prefix(b"(") else { return Self::bound(text, 0) };
        Self::parse(open)?.next().ok_or(error("ERR invalid start ID for the interval"))
    }

    /// Parses the upper bound of a range. The prefix `(` makes it exclusive.
    pub(super) fn end(text: &[u8]) -> Result<Self> {
        let Some(open) = text.strip_prefix(b"(") else { return Self::bound(text, u64::MAX) };
        Self::parse_with(open, u64::MAX)?.0.checked_sub(1).map(Self).ok_or(error("ERR invalid end ID for the interval"))
    }

    fn parse_with(text: &[u8], sequence: u64) -> Result<Self> {
        let text = std::str::from_utf8(text).ok().filter(|text| text.len() < 128).ok_or(INVALID)?;
        let number = |digits: &str| digits.trim_ascii_start().parse().map_err(|_| INVALID);
        match text.split_once('-') {
            Some((ms, sequence)) => Ok(Self::new(number(ms)?, number(sequence)?)),
            None => Ok(Self::new(number(text)?, sequence)),
        }
    }

    /// Encodes the ID so that byte order matches ID order.
    pub(super) fn key(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }

    /// Decodes the ID at the end of a tree key.
    pub(super) fn of_key(key: &[u8]) -> Result<Self> {
        key.last_chunk().map(|bytes| Self(u128::from_be_bytes(*bytes))).ok_or_else(damaged)
    }

    /// Consumes the ID at the start of `bytes`.
    pub(super) fn take(bytes: &mut Bytes) -> Result<Self> {
        bytes.try_get_u128().map(Self).map_err(|_| damaged())
    }
}

impl fmt::Display for Id {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}-{}", self.ms(), self.0 as u64)
    }
}

impl From<Id> for Reply {
    fn from(id: Id) -> Self {
        id.to_string().into()
    }
}
