//! The reply to a Redis command, independent of the protocol version.

use std::borrow::Cow;

use bytes::Bytes;

/// A Redis reply. Each variant documents its encoding where RESP2 and RESP3 differ.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// Null; a null bulk string in RESP2.
    Null,
    /// Null; a null array in RESP2.
    NullArray,
    /// A simple string, such as `OK`.
    Status(Cow<'static, str>),
    /// A one-line error that starts with an upper-case code, such as `ERR`.
    Error(Cow<'static, str>),
    /// A signed integer.
    Integer(i64),
    /// A binary-safe bulk string.
    Bulk(Bytes),
    /// A double; a bulk string in RESP2.
    Double(f64),
    /// A boolean; 1 or 0 in RESP2.
    Boolean(bool),
    /// An ordered list of replies.
    Array(Vec<Reply>),
    /// A set; an array in RESP2.
    Set(Vec<Reply>),
    /// A map; a flat array of alternating keys and values in RESP2.
    Map(Vec<(Reply, Reply)>),
    /// An array of two-element arrays; a flat array in RESP2.
    Pairs(Vec<(Reply, Reply)>),
    /// A map; an array of two-element arrays in RESP2.
    NestedMap(Vec<(Reply, Reply)>),
    /// Human-readable text that may span lines; a bulk string in RESP2.
    Text(String),
}

impl Reply {
    /// `+OK`.
    pub const OK: Self = Self::Status(Cow::Borrowed("OK"));

    /// Creates an error. The text starts with its code, as in `ERR syntax error`.
    pub fn error(text: impl Into<Cow<'static, str>>) -> Self {
        Self::Error(text.into())
    }

    /// Creates an array from items that convert to replies.
    pub fn array<T: Into<Self>>(items: impl IntoIterator<Item = T>) -> Self {
        Self::Array(items.into_iter().map(Into::into).collect())
    }

    /// Creates a map with static field names.
    pub fn record(fields: impl IntoIterator<Item = (&'static str, Self)>) -> Self {
        Self::Map(fields.into_iter().map(|(name, value)| (name.into(), value)).collect())
    }

    /// Returns the approximate encoded size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        const FRAME: usize = 8;
        FRAME
            + match self {
                Self::Null | Self::NullArray | Self::Integer(_) | Self::Double(_) | Self::Boolean(_) => 0,
                Self::Status(line) | Self::Error(line) => line.len(),
                Self::Bulk(bytes) => bytes.len(),
                Self::Text(text) => text.len(),
                Self::Array(items) | Self::Set(items) => items.iter().map(Self::bytes).sum(),
                Self::Map(pairs) | Self::Pairs(pairs) | Self::NestedMap(pairs) => {
                    pairs.iter().map(|(key, value)| key.bytes() + value.bytes()).sum()
                }
            }
    }
}

impl From<Bytes> for Reply {
    fn from(bytes: Bytes) -> Self {
        Self::Bulk(bytes)
    }
}

impl From<&'static str> for Reply {
    fn from(text: &'static str) -> Self {
        Self::Bulk(text.into())
    }
}

impl From<String> for Reply {
    fn from(text: String) -> Self {
        Self::Bulk(text.into())
    }
}

impl From<i64> for Reply {
    fn from(number: i64) -> Self {
        Self::Integer(number)
    }
}

impl From<u64> for Reply {
    fn from(count: u64) -> Self {
        Self::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }
}

impl From<usize> for Reply {
    fn from(count: usize) -> Self {
        (count as u64).into()
    }
}

/// Converts to the integer 1 or 0, which is how Redis commands report a boolean in both protocol versions.
impl From<bool> for Reply {
    fn from(is_so: bool) -> Self {
        Self::Integer(is_so.into())
    }
}

impl From<f64> for Reply {
    fn from(number: f64) -> Self {
        Self::Double(number)
    }
}

impl<T: Into<Self>> From<Option<T>> for Reply {
    fn from(found: Option<T>) -> Self {
        found.map_or(Self::Null, Into::into)
    }
}

/// Formats a double with the fewest digits that round-trip, using an exponent where `%.17g` would.
#[must_use]
pub fn double_text(number: f64) -> String {
    if number.is_nan() {
        return "nan".to_owned();
    }
    if number == 0.0 || number.is_infinite() || (1e-4..1e17).contains(&number.abs()) {
        return number.to_string();
    }
    let text = format!("{number:e}");
    let (digits, exponent) = text.split_once('e').expect("it was written with an exponent");
    let (sign, exponent) = exponent.strip_prefix('-').map_or(('+', exponent), |rest| ('-', rest));
    format!("{digits}e{sign}{exponent:0>2}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn doubles_are_formatted_with_the_fewest_digits() {
        let texts = [0.1, 3.0, -0.0, 1e17, 1.5e-7, f64::NEG_INFINITY, 1_798_000_000_000.5].map(double_text);
        assert_eq!(texts, ["0.1", "3", "-0", "1e+17", "1.5e-07", "-inf", "1798000000000.5"]);
    }
}
