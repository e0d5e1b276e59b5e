//! What a command is answered with, whichever version of the protocol its client speaks.

use std::borrow::Cow;

use bytes::Bytes;

/// A reply. Where the versions differ, a variant says what each has.
#[derive(Clone, Debug, PartialEq)]
pub enum Reply {
    /// RESP2: the null string.
    Null,
    /// RESP2: the null array.
    NullArray,
    /// One line.
    Status(Cow<'static, str>),
    /// One line that begins with a word in capitals, as `ERR`.
    Error(Cow<'static, str>),
    /// A whole number.
    Integer(i64),
    /// Any bytes.
    Bulk(Bytes),
    /// RESP2: as a string.
    Double(f64),
    /// RESP2: 1 or 0.
    Boolean(bool),
    /// In order.
    Array(Vec<Reply>),
    /// RESP2: an array.
    Set(Vec<Reply>),
    /// RESP2: keys and values in turn.
    Map(Vec<(Reply, Reply)>),
    /// RESP2: both parts in turn. RESP3: an array of arrays of two.
    Pairs(Vec<(Reply, Reply)>),
    /// RESP2: an array of arrays of two. RESP3: a map.
    NestedMap(Vec<(Reply, Reply)>),
    /// For people, with line breaks. RESP2: a string.
    Text(String),
}

impl Reply {
    /// `+OK`.
    pub const OK: Self = Self::Status(Cow::Borrowed("OK"));

    /// An error; the text begins with its kind, as in `ERR syntax error`.
    pub fn error(text: impl Into<Cow<'static, str>>) -> Self {
        Self::Error(text.into())
    }

    /// An array of anything that is a reply.
    pub fn array<T: Into<Self>>(items: impl IntoIterator<Item = T>) -> Self {
        Self::Array(items.into_iter().map(Into::into).collect())
    }

    /// A map with fixed names.
    pub fn record(fields: impl IntoIterator<Item = (&'static str, Self)>) -> Self {
        Self::Map(fields.into_iter().map(|(name, value)| (name.into(), value)).collect())
    }

    /// About as many bytes as it takes to send.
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

/// 1 or 0 in both versions, as commands tell whether something was so.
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

/// The fewest digits that mean this number, with an exponent where `%.17g` has one.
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
    fn doubles_are_as_short_as_they_can_be() {
        let texts = [0.1, 3.0, -0.0, 1e17, 1.5e-7, f64::NEG_INFINITY, 1_798_000_000_000.5].map(double_text);
        assert_eq!(texts, ["0.1", "3", "-0", "1e+17", "1.5e-07", "-inf", "1798000000000.5"]);
    }
}
