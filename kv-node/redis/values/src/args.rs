//! A cursor over the arguments of a Redis command, and number parsing that matches Redis.

use bytes::Bytes;

use crate::errors::{CommandError, NOT_FLOAT, NOT_INTEGER, Result, SYNTAX, error};

/// The arguments of a command that have not been consumed yet.
#[derive(Clone, Copy, Debug)]
pub struct Args<'a> {
    name: &'static str,
    rest: &'a [Bytes],
}

impl<'a> Args<'a> {
    /// Creates a cursor over the words after the command name. `name` is the name in the command table.
    #[must_use]
    pub fn new(name: &'static str, rest: &'a [Bytes]) -> Self {
        Self { name, rest }
    }

    /// Returns the lower-case command name, as used in errors.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the remaining arguments.
    #[must_use]
    pub fn rest(&self) -> &'a [Bytes] {
        self.rest
    }

    /// Returns whether all arguments have been consumed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Consumes the next argument, or fails with a syntax error.
    pub fn take(&mut self) -> Result<&'a Bytes> {
        self.rest.split_off_first().ok_or(SYNTAX)
    }

    /// Consumes the next `count` arguments, or fails with a syntax error.
    pub fn take_many(&mut self, count: usize) -> Result<&'a [Bytes]> {
        self.rest.split_off(..count).ok_or(SYNTAX)
    }

    /// Consumes the last argument, or fails with a syntax error.
    pub fn take_last(&mut self) -> Result<&'a Bytes> {
        self.rest.split_off_last().ok_or(SYNTAX)
    }

    /// Consumes the next argument if it equals `word`, ignoring case.
    pub fn keyword(&mut self, word: &str) -> bool {
        let is_next = self.rest.first().is_some_and(|next| next.eq_ignore_ascii_case(word.as_bytes()));
        is_next && self.take().is_ok()
    }

    /// Consumes the next argument as an integer.
    pub fn integer(&mut self) -> Result<i64> {
        integer(self.take()?).ok_or(NOT_INTEGER)
    }

    /// Consumes the next argument as an integer of at least `least`, or fails with the error `otherwise`.
    pub fn at_least(&mut self, least: u64, otherwise: &'static str) -> Result<u64> {
        let number = integer(self.take()?).and_then(|number| u64::try_from(number).ok());
        number.filter(|number| *number >= least).ok_or(error(otherwise))
    }

    /// Consumes the next argument as a float, which may be infinite.
    pub fn float(&mut self) -> Result<f64> {
        float(self.take()?).ok_or(NOT_FLOAT)
    }

    /// Returns the remaining arguments as pairs, or an arity error if their number is odd.
    pub fn pairs(&self) -> Result<&'a [[Bytes; 2]]> {
        if let (pairs, []) = self.rest.as_chunks() { Ok(pairs) } else { Err(wrong_number(self.name)) }
    }

    /// Fails with a syntax error if any argument remains.
    pub fn end(&self) -> Result<()> {
        if self.is_empty() { Ok(()) } else { Err(SYNTAX) }
    }
}

/// Returns the error for a command with too many or too few arguments.
#[must_use]
pub fn wrong_number(name: &str) -> CommandError {
    format!("ERR wrong number of arguments for '{name}' command").into()
}

/// Parses an integer in canonical form: no plus sign, spaces or leading zeros.
#[must_use]
pub fn integer(text: &[u8]) -> Option<i64> {
    let (digits, sign) = match text {
        [b'0'] => return Some(0),
        [b'1'..=b'9', ..] => (text, 1),
        [b'-', digits @ ..] if matches!(digits, [b'1'..=b'9', ..]) => (digits, -1),
        _ => return None,
    };
    digits.iter().try_fold(0_i64, |number, digit| {
        number.checked_mul(10)?.checked_add(sign * i64::from(digit.is_ascii_digit().then(|| digit - b'0')?))
    })
}

/// Parses a decimal number or `inf`. Returns `None` for `nan`, and on overflow or underflow.
#[must_use]
pub fn float(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    let number: f64 = text.parse().ok()?;
    let digits = text.split(['e', 'E']).next()?;
    let is_lost = (number.is_infinite() || number == 0.0) && digits.bytes().any(|byte| matches!(byte, b'1'..=b'9'));
    (!number.is_nan() && !is_lost).then_some(number)
}

/// Parses a blocking timeout in seconds, and returns it in milliseconds. 0 means no timeout.
pub fn timeout_ms(seconds: &[u8]) -> Result<u64> {
    let ms = (float(seconds).ok_or(error("ERR timeout is not a float or out of range"))? * 1000.0).ceil();
    match ms {
        ..0.0 => Err(error("ERR timeout is negative")),
        ms if ms >= i64::MAX as f64 => Err(error("ERR timeout is out of range")),
        ms => Ok(ms as u64),
    }
}

/// Converts inclusive indexes, where -1 is the last element, to a range within `0..length`.
#[must_use]
pub fn positions(first: i64, last: i64, length: u64) -> std::ops::Range<u64> {
    let from_start = |index: i64| if index < 0 { i128::from(length) + i128::from(index) } else { index.into() };
    let within = |index: i128| index.clamp(0, length.into()) as u64;
    let start = within(from_start(first));
    start..within(from_start(last) + 1).max(start)
}

/// Converts the first 128 bytes of client input to text, for example to look up a name.
#[must_use]
pub fn short_text(word: &[u8]) -> String {
    String::from_utf8_lossy(word.get(..128).unwrap_or(word)).into_owned()
}

/// Truncates client input for use in an error message. As in Redis, the text ends before the first NUL byte.
#[must_use]
pub fn quoted(word: &[u8]) -> String {
    let mut text = short_text(word);
    text.truncate(text.find('\0').unwrap_or(text.len()));
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_parsed_as_strictly_as_in_redis() {
        let whole = ["0", "-1", "-0", "+1", "01", " 1", "", "9223372036854775808"].map(|text| integer(text.as_bytes()));
        assert_eq!(whole, [Some(0), Some(-1), None, None, None, None, None, None]);
        let edges = ["9223372036854775807", "-9223372036854775808", "-9223372036854775809", "-", "1a", "1\u{e9}", "1/"];
        let edges = edges.map(|text| integer(text.as_bytes()));
        assert_eq!(edges, [Some(i64::MAX), Some(i64::MIN), None, None, None, None, None]);
        let any = ["+inf", ".5", "0e9", "nan", "1e999", "1e-999", "1 "].map(|text| float(text.as_bytes()));
        assert_eq!(any, [Some(f64::INFINITY), Some(0.5), Some(0.0), None, None, None, None]);
    }

    #[test]
    fn errors_quote_an_argument_up_to_its_first_nul_byte() {
        assert_eq!(quoted(b"\xff\0"), "\u{fffd}");
        assert_eq!(quoted(b"get\0a\0b"), "get");
        assert_eq!(quoted(&[b'x'; 200]), "x".repeat(128));
        assert_eq!(short_text(b"get\0a"), "get\0a");
    }

    #[test]
    fn indexes_count_from_either_end_and_are_clamped() {
        let found = [(0, -1), (-100, 1), (2, 1), (5, i64::MAX), (i64::MIN, -4)].map(|(a, b)| positions(a, b, 3));
        assert_eq!(found, [0..3, 0..2, 2..2, 3..3, 0..0]);
    }
}
