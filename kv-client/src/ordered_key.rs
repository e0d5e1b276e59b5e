//! Builds readable keys from strings, integers and times, so that a range keyspace sorts them part by part. No I/O.
//!
//! The key of `"by-user"`, `"a/b"` and `42` is `by-user/a%2Fb/00000000000000000042`.
//!
//! Invariants: the clients of all languages build the same key; no part contains a `/` or a hash tag.
//!
//! Not here: the encoding of keys for shards (`kv_proto::keys`).

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::civil::{self, DateTime};

use crate::error::{Error, Result};
use crate::service_error::ServiceError;

const SEPARATOR: char = '/';

/// A negative integer is written as its distance from minus this number, so that it sorts like its value.
const NEGATIVE_OFFSET: i128 = 10_i128.pow(20);

const EPOCH: DateTime = civil::datetime(1970, 1, 1, 0, 0, 0, 0);

/// One part of an ordered key; see [`key!`](crate::key!).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum KeyPart<'a> {
    /// Written with `%`, `/`, `{`, `}` and bytes below 0x20 as `%XX`. Strings sort by that text and the `/` after it, so
    /// `Ann Lee/` precedes `Ann/`.
    String(&'a str),
    /// From -2^63 to 2^64 - 1. Written in 20 digits, and sorts exactly.
    Integer(i128),
    /// In the years 1 to 9999. Written in UTC as `20300104T173805.000000Z`, and sorts exactly to the microsecond.
    Time(SystemTime),
}

impl<'a> From<&'a str> for KeyPart<'a> {
    fn from(text: &'a str) -> Self {
        Self::String(text)
    }
}

impl<'a> From<&'a String> for KeyPart<'a> {
    fn from(text: &'a String) -> Self {
        Self::String(text)
    }
}

impl From<SystemTime> for KeyPart<'_> {
    fn from(time: SystemTime) -> Self {
        Self::Time(time)
    }
}

macro_rules! from_integers {
    ($($integer:ty),+) => {
        $(impl From<$integer> for KeyPart<'_> {
            fn from(integer: $integer) -> Self {
                // Each of these types fits.
                Self::Integer(integer as i128)
            }
        })+
    };
}

from_integers!(u8, u16, u32, u64, usize, i8, i16, i32, i64, isize);

/// Builds a key that sorts by its parts, each of which converts into a [`KeyPart`]. Fails like [`key()`].
///
/// ```
/// use std::time::{Duration, UNIX_EPOCH};
///
/// use kv_client::{key, key_prefix, split_key};
///
/// let placed = UNIX_EPOCH + Duration::from_secs(1_893_778_685);
/// let order = key!("by-user", "ann", placed, 42)?;
/// assert_eq!(order, "by-user/ann/20300104T173805.000000Z/00000000000000000042");
/// assert!(order.starts_with(&key_prefix!("by-user", "ann")?));
/// assert_eq!(split_key(&order)?[3].parse(), Ok(42));
/// # Ok::<(), kv_client::Error>(())
/// ```
#[macro_export]
macro_rules! key {
    ($($part:expr),+ $(,)?) => {
        $crate::key(&[$($crate::KeyPart::from($part)),+])
    };
}

/// Builds the prefix of all longer keys that begin with these parts; see [`key!`](crate::key!).
#[macro_export]
macro_rules! key_prefix {
    ($($part:expr),+ $(,)?) => {
        $crate::key_prefix(&[$($crate::KeyPart::from($part)),+])
    };
}

/// Like [`key!`](crate::key!), for a list of parts.
///
/// # Errors
/// `INVALID_REQUEST` if there is no part, or an integer or a time is out of range.
pub fn key(parts: &[KeyPart<'_>]) -> Result<String> {
    let mut key = key_prefix(parts)?;
    key.pop();
    Ok(key)
}

/// Like [`key_prefix!`](crate::key_prefix!), for a list of parts.
///
/// # Errors
/// As for [`key()`].
pub fn key_prefix(parts: &[KeyPart<'_>]) -> Result<String> {
    if parts.is_empty() {
        return Err(invalid("needs at least one part"));
    }
    let mut prefix = String::new();
    for part in parts {
        match *part {
            KeyPart::String(text) => escape(text, &mut prefix),
            KeyPart::Integer(integer) => prefix.push_str(&format_integer(integer)?),
            KeyPart::Time(time) => prefix.push_str(&format_time(time)?),
        }
        prefix.push(SEPARATOR);
    }
    Ok(prefix)
}

/// Returns the parts of a key as unescaped strings. Integers and times stay in the form in which they were written.
///
/// # Errors
/// `INVALID_REQUEST` if a part has a `%` without two hexadecimal digits, or is not UTF-8.
pub fn split_key(key: impl AsRef<[u8]>) -> Result<Vec<String>> {
    let key = key.as_ref();
    let parts: Option<_> = key.split(|byte| char::from(*byte) == SEPARATOR).map(unescape).collect();
    parts.ok_or_else(|| {
        invalid(format!("\"{}\" is not UTF-8, or has a % without two hexadecimal digits", key.escape_ascii()))
    })
}

fn escape(text: &str, escaped: &mut String) {
    for character in text.chars() {
        if matches!(character, '%' | SEPARATOR | '{' | '}' | ..' ') {
            escaped.push_str(&format!("%{:02X}", u32::from(character)));
        } else {
            escaped.push(character);
        }
    }
}

fn unescape(part: &[u8]) -> Option<String> {
    let mut pieces = part.split(|byte| *byte == b'%');
    let mut bytes = pieces.next()?.to_vec();
    for piece in pieces {
        let (digits, rest) = piece.split_first_chunk::<2>()?;
        let [high, low] = digits.map(|digit| char::from(digit).to_digit(16));
        bytes.push(u8::try_from(high? * 16 + low?).ok()?);
        bytes.extend_from_slice(rest);
    }
    String::from_utf8(bytes).ok()
}

fn format_integer(integer: i128) -> Result<String> {
    if !(i128::from(i64::MIN)..=i128::from(u64::MAX)).contains(&integer) {
        return Err(invalid(format!("has the integer {integer}, which is outside -2^63 to 2^64 - 1")));
    }
    Ok(if integer < 0 { format!("-{:020}", NEGATIVE_OFFSET + integer) } else { format!("{integer:020}") })
}

fn format_time(time: SystemTime) -> Result<String> {
    let utc = match time.duration_since(UNIX_EPOCH) {
        Ok(since) => EPOCH.checked_add(since),
        Err(before) => EPOCH.checked_sub(before.duration()),
    };
    let utc =
        utc.ok().filter(|utc| utc.year() >= 1).ok_or_else(|| invalid("has a time outside the years 1 to 9999"))?;
    Ok(format!("{}.{:06}Z", utc.strftime("%Y%m%dT%H%M%S"), utc.subsec_nanosecond() / 1000))
}

fn invalid(why: impl Into<String>) -> Error {
    Error::foreseen(ServiceError::invalid("key", why))
}
