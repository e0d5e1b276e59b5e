//! The arguments of a command, taken one by one, and numbers as Redis reads them.

use bytes::Bytes;

use crate::fault::{Fault, NOT_FLOAT, NOT_INTEGER, Result, SYNTAX, error};

/// What is left of a command's words.
#[derive(Clone, Copy, Debug)]
pub struct Args<'a> {
    name: &'static str,
    rest: &'a [Bytes],
}

impl<'a> Args<'a> {
    /// Those after the name, which is as in the table of commands.
    #[must_use]
    pub fn new(name: &'static str, rest: &'a [Bytes]) -> Self {
        Self { name, rest }
    }

    /// In small letters, as errors name it.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Those that were not taken yet.
    #[must_use]
    pub fn rest(&self) -> &'a [Bytes] {
        self.rest
    }

    /// Whether all were taken.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// The next one; a syntax error if there is none.
    pub fn take(&mut self) -> Result<&'a Bytes> {
        self.rest.split_off_first().ok_or(SYNTAX)
    }

    /// The next so many; a syntax error if there are fewer.
    pub fn take_many(&mut self, count: usize) -> Result<&'a [Bytes]> {
        self.rest.split_off(..count).ok_or(SYNTAX)
    }

    /// The last one; a syntax error if there is none.
    pub fn take_last(&mut self) -> Result<&'a Bytes> {
        self.rest.split_off_last().ok_or(SYNTAX)
    }

    /// Takes the next one if it is this word, in any case.
    pub fn keyword(&mut self, word: &str) -> bool {
        let is_next = self.rest.first().is_some_and(|next| next.eq_ignore_ascii_case(word.as_bytes()));
        is_next && self.take().is_ok()
    }

    /// The next one, as a whole number.
    pub fn integer(&mut self) -> Result<i64> {
        integer(self.take()?).ok_or(NOT_INTEGER)
    }

    /// The next one, as a whole number of at least `least`; any other is answered with this error.
    pub fn at_least(&mut self, least: u64, otherwise: &'static str) -> Result<u64> {
        let number = integer(self.take()?).and_then(|number| u64::try_from(number).ok());
        number.filter(|number| *number >= least).ok_or(error(otherwise))
    }

    /// The next one, as a number that may be infinite.
    pub fn float(&mut self) -> Result<f64> {
        float(self.take()?).ok_or(NOT_FLOAT)
    }

    /// All that are left, two by two; the error of a wrong number if one is left over.
    pub fn pairs(&self) -> Result<&'a [[Bytes; 2]]> {
        if let (pairs, []) = self.rest.as_chunks() { Ok(pairs) } else { Err(wrong_number(self.name)) }
    }

    /// A syntax error if any is left.
    pub fn end(&self) -> Result<()> {
        if self.is_empty() { Ok(()) } else { Err(SYNTAX) }
    }
}

/// Of a command with too many or too few arguments.
#[must_use]
pub fn wrong_number(name: &str) -> Fault {
    format!("ERR wrong number of arguments for '{name}' command").into()
}

/// Only as it would be written: no plus, no blanks, no zeros in front.
#[must_use]
pub fn integer(text: &[u8]) -> Option<i64> {
    let is_plain = matches!(text, [b'0'] | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    std::str::from_utf8(text).ok().filter(|_| is_plain)?.parse().ok()
}

/// Decimal, or `inf`; None of `nan`, and of what is too large or too small to be told from infinity or zero.
#[must_use]
pub fn float(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    let number: f64 = text.parse().ok()?;
    let digits = text.split(['e', 'E']).next()?;
    let is_lost = (number.is_infinite() || number == 0.0) && digits.bytes().any(|byte| matches!(byte, b'1'..=b'9'));
    (!number.is_nan() && !is_lost).then_some(number)
}

/// How long a command blocks, in milliseconds, from seconds; 0 is for ever.
pub fn timeout_ms(seconds: &[u8]) -> Result<u64> {
    let ms = (float(seconds).ok_or(error("ERR timeout is not a float or out of range"))? * 1000.0).ceil();
    match ms {
        ..0.0 => Err(error("ERR timeout is negative")),
        ms if ms >= i64::MAX as f64 => Err(error("ERR timeout is out of range")),
        ms => Ok(ms as u64),
    }
}

/// The positions from `first` through `last` among so many, where -1 is the last one.
#[must_use]
pub fn positions(first: i64, last: i64, length: u64) -> std::ops::Range<u64> {
    let from_start = |index: i64| if index < 0 { i128::from(length) + i128::from(index) } else { index.into() };
    let within = |index: i128| index.clamp(0, length.into()) as u64;
    let start = within(from_start(first));
    start..within(from_start(last) + 1).max(start)
}

/// What a client sent, as an error quotes it.
#[must_use]
pub fn quoted(word: &[u8]) -> String {
    String::from_utf8_lossy(word.get(..128).unwrap_or(word)).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_read_as_strictly_as_redis_does() {
        let whole = ["0", "-1", "-0", "+1", "01", " 1", "", "9223372036854775808"].map(|text| integer(text.as_bytes()));
        assert_eq!(whole, [Some(0), Some(-1), None, None, None, None, None, None]);
        let any = ["+inf", ".5", "0e9", "nan", "1e999", "1e-999", "1 "].map(|text| float(text.as_bytes()));
        assert_eq!(any, [Some(f64::INFINITY), Some(0.5), Some(0.0), None, None, None, None]);
    }

    #[test]
    fn positions_count_from_either_end_and_stay_within() {
        let found = [(0, -1), (-100, 1), (2, 1), (5, i64::MAX), (i64::MIN, -4)].map(|(a, b)| positions(a, b, 3));
        assert_eq!(found, [0..3, 0..2, 2..2, 3..3, 0..0]);
    }
}
