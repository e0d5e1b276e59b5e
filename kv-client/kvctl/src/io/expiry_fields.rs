//! Reads the columns and JSON fields that make the key of a row in a file expire.
//!
//! Invariants: no unit or time zone is guessed. A `ttl` of `300` could be seconds, milliseconds or a Unix time.
//!
//! Not here: the options `--ttl` and `--until` (`lifetime`), which columns of a foreign table are read (`import`).

use std::ops::Range;
use std::time::{Duration, UNIX_EPOCH};

use kv_proto::datetime;
use kv_proto::limits::{EXPIRES_MS_MAX, TTL_MS_MAX};

use crate::io::file_format::EXPIRES_MS;
use crate::io::json_object::{self, JsonObject};
use crate::io::lifetime::{Expiry, millis, parse_ttl};
use crate::io::values;

/// Characters of a cell in an error message.
const CELL_CHARS_MAX: usize = 40;

/// The zero time of Go and .NET, 0001-01-01T00:00:00Z, in seconds since 1970.
const YEAR_ONE_SECONDS: i64 = -62_135_596_800;

/// The years 2001 to 2286 in seconds since 1970. As milliseconds, these numbers are in the first months of 1970.
const LIKELY_SECONDS: Range<u64> = 1_000_000_000..10_000_000_000;

/// Returns whether an expiry time that was read as milliseconds since 1970 was probably meant as seconds.
pub(crate) fn is_likely_in_seconds(expires_ms: u64) -> bool {
    LIKELY_SECONDS.contains(&expires_ms)
}

/// The notation of a column that makes keys expire.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ExpiryFormat {
    /// A TTL with a unit, such as 30m, as in a column `ttl`
    Duration,
    /// A TTL in seconds
    Seconds,
    /// A TTL in milliseconds, as in a column `ttl_ms`
    Milliseconds,
    /// A time with a time zone, such as 2030-12-31T00:00:00Z, as in a column `expires_at`
    Time,
    /// A time that is in UTC unless it has a time zone
    UtcTime,
    /// Seconds since 1970
    UnixSeconds,
    /// Milliseconds since 1970, as in a column `expires_ms`
    UnixMilliseconds,
}

/// The name of a column or field, and its notation.
pub(crate) type ExpiryField<'a> = (&'a str, ExpiryFormat);

/// The field that `export` writes.
pub(crate) const EXPORTED_FIELD: ExpiryField<'static> = (EXPIRES_MS, ExpiryFormat::UnixMilliseconds);

/// The fields that are recognized by name. Those in milliseconds come first, because they take precedence.
pub(crate) const FIELDS: [ExpiryField<'static>; 4] = [
    EXPORTED_FIELD,
    ("ttl_ms", ExpiryFormat::Milliseconds),
    ("expires_at", ExpiryFormat::Time),
    ("ttl", ExpiryFormat::Duration),
];

/// The expiry that a cell states.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stated {
    AfterMs(u64),
    AtMs(u64),
}

/// The expiry that the cells of one row agree on, and the first such cell.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RowExpiry<'a>(Option<(ExpiryField<'a>, Stated)>);

impl<'a> RowExpiry<'a> {
    /// Reads these fields of an object. A null field counts as absent.
    pub(crate) fn of_object(object: &JsonObject<'_>, fields: &[ExpiryField<'a>]) -> Result<Self, String> {
        let mut expiry = Self::default();
        for field in fields {
            for (_, value) in object.fields().filter(|(name, value)| *name == field.0 && !json_object::is_null(value)) {
                // A JSON number such as 4.1024448e12 is exact, unlike the same text in a spreadsheet.
                let number = serde_json::from_str::<serde_json::Number>(value.get());
                let text = number.map_or_else(|_| json_object::text(value), |number| Ok(number.to_string()))?;
                expiry.add(*field, &text)?;
            }
        }
        Ok(expiry)
    }

    /// Reads a cell. An empty cell states nothing, and neither does a readable copy of a cell in milliseconds.
    pub(crate) fn add(&mut self, (name, format): ExpiryField<'a>, text: &str) -> Result<(), String> {
        if self.0.is_some_and(|((_, first), _)| first.is_in_milliseconds()) && !format.is_in_milliseconds() {
            return Ok(());
        }
        let text = text.trim();
        let shown = || values::shorten(&values::show(text.as_bytes()), CELL_CHARS_MAX);
        let Some(stated) = format.parse(text).map_err(|why| format!("{name} is {}: {why}", shown()))? else {
            return Ok(());
        };
        let ((first_name, _), first) = *self.0.get_or_insert(((name, format), stated));
        if first != stated {
            return Err(format!("both {first_name} and {name} are set, and they disagree: keep one"));
        }
        Ok(())
    }

    /// Returns the expiry time in Unix milliseconds, which may be in the past. A TTL counts from `now_ms`.
    pub(crate) fn expires_ms(self, now_ms: u64) -> Option<u64> {
        self.0.map(|(_, stated)| match stated {
            Stated::AfterMs(ms) => now_ms.saturating_add(ms),
            Stated::AtMs(ms) => ms,
        })
    }

    /// Returns the expiry of a write. Refuses a time in the past, which would delete the key.
    pub(crate) fn for_write(self, now_ms: u64) -> Result<Option<Expiry>, String> {
        let expiry = |((name, format), stated): (ExpiryField<'_>, Stated)| match stated {
            Stated::AfterMs(ms) => Ok(Expiry::After(Duration::from_millis(ms))),
            Stated::AtMs(ms) if format.is_in_milliseconds() && is_likely_in_seconds(ms) => {
                Err(format!("{name} is a time in 1970, so it seems to be in seconds: multiply it by 1000"))
            }
            Stated::AtMs(ms) if ms <= now_ms => {
                Err(format!("{name} has passed: remove the line, or use kvctl import, which skips it"))
            }
            Stated::AtMs(ms) if ms > EXPIRES_MS_MAX => Err(format!("{name} is after the year 9999: remove the field")),
            Stated::AtMs(ms) => Ok(Expiry::At(UNIX_EPOCH + Duration::from_millis(ms))),
        };
        self.0.map(expiry).transpose()
    }
}

impl ExpiryFormat {
    fn is_in_milliseconds(self) -> bool {
        matches!(self, Self::Milliseconds | Self::UnixMilliseconds)
    }

    /// Returns whether a trimmed cell is one of the placeholders that programs write for a key without expiry.
    fn means_never(self, text: &str) -> bool {
        let number = integer(text);
        // Redis returns -1, and PostgreSQL has infinite times and intervals.
        if text.is_empty() || number == Some(-1) || text.eq_ignore_ascii_case("infinity") {
            return true;
        }
        match self {
            // Redis's -1, as its Go clients print it.
            Self::Duration => matches!(text, "-1ns" | "-1ms" | "-1s"),
            Self::Seconds | Self::Milliseconds => false,
            Self::Time | Self::UtcTime => number == Some(0) || is_zero_time(text),
            Self::UnixSeconds => number == Some(0) || number == Some(YEAR_ONE_SECONDS),
            Self::UnixMilliseconds => number == Some(0) || number == Some(YEAR_ONE_SECONDS * 1000),
        }
    }

    /// Parses a trimmed cell. Returns `None` if the key does not expire.
    fn parse(self, text: &str) -> Result<Option<Stated>, String> {
        Ok(Some(match self {
            _ if self.means_never(text) => return Ok(None),
            // Redis returns -2 for a key that expired while it was exported.
            _ if integer(text) == Some(-2) => Stated::AtMs(0),
            // PostgreSQL's earliest time.
            Self::Time | Self::UtcTime if text == "-infinity" => Stated::AtMs(0),
            Self::Duration | Self::Seconds | Self::Milliseconds if integer(text) == Some(0) => {
                return Err("this could mean expired or never: write -1 or nothing for never".to_owned());
            }
            Self::Duration => Stated::AfterMs(duration_ms(text)?),
            Self::Seconds => Stated::AfterMs(counted_ttl_ms(text, 1000)?),
            Self::Milliseconds => Stated::AfterMs(counted_ttl_ms(text, 1)?),
            Self::Time => Stated::AtMs(time_ms(text).ok_or_else(|| time_error(text))?),
            Self::UtcTime => Stated::AtMs(time_ms(text).or_else(|| utc_time_ms(text)).ok_or_else(|| time_error(text))?),
            Self::UnixSeconds => {
                let seconds = whole_number(text).or_else(|| without_fraction(text));
                Stated::AtMs(seconds.ok_or_else(|| unix_time_error(text, "seconds"))?.saturating_mul(1000))
            }
            Self::UnixMilliseconds => {
                Stated::AtMs(whole_number(text).ok_or_else(|| unix_time_error(text, "milliseconds"))?)
            }
        }))
    }
}

/// Parses a signed whole number, also with a spreadsheet's decimal zeros or typographic minus.
pub(crate) fn integer(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once(['.', ',']).unwrap_or((text, ""));
    // Three zeros may be a group of thousands.
    if fraction.len() == 3 || fraction.bytes().any(|digit| digit != b'0') {
        return None;
    }
    match whole.strip_prefix('−') {
        Some(digits) => digits.parse::<i64>().ok()?.checked_neg(),
        None => whole.parse().ok(),
    }
}

/// Returns whether a time is unset: the zero time of Go and .NET in any zone, MySQL's zero date, or Unix time 0.
fn is_zero_time(text: &str) -> bool {
    let begins_with = |dates: &[&str]| dates.iter().any(|date| text.starts_with(*date));
    let is_epoch = |text: &str| datetime::parse_exported(text) == Some(UNIX_EPOCH);
    begins_with(&["0001-01-01", "0000-12-31", "0000-00-00"])
        || (begins_with(&["1970-01-01", "1969-12-31"]) && (is_epoch(text) || is_epoch(&format!("{text}Z"))))
}

/// Parses a TTL as `--ttl` does, or one that ends in `H:MM:SS`, as PostgreSQL and spreadsheets write durations.
fn duration_ms(text: &str) -> Result<u64, String> {
    if whole_number(text).is_some_and(|number| number > 0) {
        return Err("a number needs a unit, as in 30s or 5m".to_owned());
    }
    let ttl = match text.split(':').collect::<Vec<_>>().as_slice() {
        [hours, minutes, seconds] => parse_ttl(&format!("{hours}h {minutes}m {seconds}s")),
        _ => parse_ttl(text),
    };
    ttl.map(millis)
}

fn counted_ttl_ms(text: &str, unit_ms: u64) -> Result<u64, String> {
    let most = TTL_MS_MAX / unit_ms;
    let count = whole_number(text).filter(|count| (1..=most).contains(count));
    count.map(|count| count * unit_ms).ok_or_else(|| format!("expected a whole number from 1 to {most}"))
}

/// Parses RFC 3339, and the form `2030-12-31 00:00:00+00` of PostgreSQL. A time before 1970 is 0.
fn time_ms(text: &str) -> Option<u64> {
    datetime::parse_exported(text).map(|time| millis(time.duration_since(UNIX_EPOCH).unwrap_or_default()))
}

fn utc_time_ms(text: &str) -> Option<u64> {
    time_ms(&format!("{text}Z"))
}

fn time_error(text: &str) -> String {
    let cause = if utc_time_ms(text).is_some() {
        "the time zone is missing"
    } else if whole_number(text).is_some() {
        "a number could be seconds or milliseconds"
    } else {
        "this is not a date and time"
    };
    format!("{cause}; expected a time such as 2030-12-31T00:00:00Z")
}

fn unix_time_error(text: &str, unit: &str) -> String {
    let is_rounded = text.contains(['E', 'e']) && text.starts_with(|first: char| first.is_ascii_digit());
    let hint = if is_rounded { "; a spreadsheet rounded it: format the column as text" } else { "" };
    format!("not a time in {unit} since 1970{hint}")
}

/// Parses a whole number, also in the formats of spreadsheets, such as with a trailing `.0`.
fn whole_number(text: &str) -> Option<u64> {
    let plain = text.strip_suffix(".0").unwrap_or(text).parse().ok();
    plain.or_else(|| exact_exponent_form(text)).or_else(|| grouped_digits(text))
}

/// Reads the whole part of a number such as `1924905600.25`.
fn without_fraction(text: &str) -> Option<u64> {
    let (whole, fraction) = text.split_once('.')?;
    fraction.bytes().all(|digit| digit.is_ascii_digit()).then(|| whole.parse().ok())?
}

/// Reads a whole number such as `4.102444800000E+12`. None if the text lacks digits, because a spreadsheet has then
/// rounded the number.
fn exact_exponent_form(text: &str) -> Option<u64> {
    let (mantissa, exponent) = text.split_once(['e', 'E'])?;
    let (whole, fraction) = mantissa.split_once(['.', ','])?;
    let (digits, rest) = fraction.split_at_checked(exponent.parse().ok()?)?;
    rest.bytes().all(|digit| digit == b'0').then(|| format!("{whole}{digits}").parse().ok())?
}

/// Reads a number such as `4,102,444,800,000`. None if it has a single separator, which could be a decimal mark.
fn grouped_digits(text: &str) -> Option<u64> {
    let separator = text.chars().find(|character| ",.' \u{a0}\u{202f}".contains(*character))?;
    let groups: Vec<&str> = text.split(separator).collect();
    let (first, rest) = groups.split_first()?;
    let is_grouped = (1..=3).contains(&first.len()) && rest.len() > 1 && rest.iter().all(|group| group.len() == 3);
    is_grouped.then(|| groups.concat().parse().ok())?
}

#[cfg(test)]
mod tests {
    use kv_client::TimeToLive;

    use super::*;
    use crate::io::lifetime;

    /// 2100-01-01T00:00:00Z.
    const END_MS: u64 = 4_102_444_800_000;

    fn of_line(line: &str) -> Result<RowExpiry<'static>, String> {
        RowExpiry::of_object(&JsonObject::of_line(line)?, &FIELDS)
    }

    #[test]
    fn every_notation_is_read() {
        use ExpiryFormat as Format;
        for (format, text, expected) in [
            (Format::Duration, "1h 30m", Some(Stated::AfterMs(5_400_000))),
            (Format::Duration, "01:30:00", Some(Stated::AfterMs(5_400_000))),
            (Format::Duration, "1 day 00:00:01", Some(Stated::AfterMs(86_401_000))),
            (Format::Seconds, "90", Some(Stated::AfterMs(90_000))),
            (Format::Milliseconds, "90.0", Some(Stated::AfterMs(90))),
            (Format::Time, "2100-01-01T00:00:00Z", Some(Stated::AtMs(END_MS))),
            (Format::Time, "2100-01-01T05:30:00.123456+05:30", Some(Stated::AtMs(END_MS + 123))),
            (Format::Time, "2099-12-31 19:00:00.5-05", Some(Stated::AtMs(END_MS + 500))),
            (Format::Time, "2100-01-01 00:00:00 UTC", Some(Stated::AtMs(END_MS))),
            (Format::Time, "1960-01-01T00:00:00Z", Some(Stated::AtMs(0))),
            (Format::Time, "1970-01-01T00:00:01Z", Some(Stated::AtMs(1000))),
            (Format::Seconds, "-2", Some(Stated::AtMs(0))),
            (Format::Time, "infinity", None),
            (Format::UtcTime, "2100-01-01 00:00:00", Some(Stated::AtMs(END_MS))),
            (Format::UtcTime, "2100-01-01 01:00:00+01", Some(Stated::AtMs(END_MS))),
            (Format::UnixSeconds, "4102444800.25", Some(Stated::AtMs(END_MS))),
            (Format::UnixMilliseconds, "7.0", Some(Stated::AtMs(7))),
            (Format::UnixMilliseconds, "", None),
        ] {
            assert_eq!(format.parse(text), Ok(expected), "{text}");
        }
    }

    #[test]
    fn ambiguous_and_contradictory_fields_are_refused_by_name() {
        for (line, part) in [
            (r#"{"ttl": 300}"#, "ttl is 300: a number needs a unit"),
            (r#"{"ttl": -3}"#, "ttl is -3: a TTL must be positive"),
            (r#"{"ttl": "1M"}"#, "minutes or months"),
            (r#"{"ttl": "1:30"}"#, "expected a duration"),
            (r#"{"ttl_ms": 0}"#, "ttl_ms is 0: this could mean expired or never"),
            (r#"{"ttl_ms": -3}"#, "whole number"),
            (r#"{"ttl_ms": "-1,000"}"#, "whole number"),
            (r#"{"ttl_ms": 1.5}"#, "whole number"),
            (r#"{"ttl_ms": "10s"}"#, "whole number"),
            (r#"{"ttl_ms": 3162240000001}"#, "whole number from 1 to 3162240000000"),
            (r#"{"expires_at": 4102444800}"#, "seconds or milliseconds"),
            (r#"{"expires_at": "2100-01-01 00:00:00"}"#, "the time zone is missing"),
            (r#"{"expires_at": "2100-01-01"}"#, "not a date and time"),
            (r#"{"expires_at": "30-01-01T00:00:00Z"}"#, "not a date and time"),
            (r#"{"expires_ms": "1.7E+12"}"#, "a spreadsheet rounded it"),
            (r#"{"ttl": "1s", "ttl": "2s"}"#, "both ttl and ttl are set"),
            (r#"{"ttl_ms": 7, "expires_ms": 7}"#, "both expires_ms and ttl_ms are set"),
            (r#"{"expires_at": "2100-01-01T00:00:01Z", "ttl": "1s"}"#, "both expires_at and ttl"),
        ] {
            let why = of_line(line).unwrap_err();
            assert!(why.contains(part), "{line}: {why}");
        }
    }

    #[test]
    fn fields_that_agree_or_are_empty_do_not_conflict() {
        for (line, expected) in [
            (r#"{"ttl": "1s", "ttl_ms": 1000, "expires_at": null, "expires_ms": ""}"#, 1007),
            (r#"{"expires_at": "2100-01-01T00:00:00Z", "expires_ms": 4102444800123}"#, END_MS + 123),
            (r#"{"expires_ms": 4.1024448e12}"#, END_MS),
        ] {
            assert_eq!(of_line(line).unwrap().expires_ms(7), Some(expected), "{line}");
        }
    }

    #[test]
    fn a_write_refuses_a_time_that_has_passed() {
        let at = |end: u64| of_line(&format!(r#"{{"expires_ms": {end}}}"#)).unwrap();
        assert_eq!(at(8).for_write(7), Ok(Some(Expiry::At(UNIX_EPOCH + Duration::from_millis(8)))));
        assert!(at(u64::MAX).for_write(7).unwrap_err().contains("after the year 9999"));
        assert!(at(1).for_write(7).unwrap_err().contains("expires_ms has passed"));
        assert!(at(END_MS / 1000).for_write(END_MS - 1).unwrap_err().contains("seems to be in seconds"));
        assert_eq!(at(1).expires_ms(7), Some(1));
    }

    #[test]
    fn a_formatted_expiry_time_is_read_only_if_it_is_exact() {
        for text in [
            "4.102444800001E+12",
            "4,102444800001E+12",
            "4.102444800001000000e+12",
            "4,102,444,800,001",
            "4.102.444.800.001",
            "4\u{a0}102\u{a0}444\u{a0}800\u{a0}001",
        ] {
            assert_eq!(whole_number(text), Some(END_MS + 1), "{text}");
        }
        for text in ["4.10244E+12", "4.1024448000015E+12", "4.1E-1", "4,102", "4,102,44", "4,102.444,800", "-4,102,444"]
        {
            assert_eq!(whole_number(text), None, "{text}");
        }
    }

    #[test]
    fn a_ttl_round_trips_through_json() {
        for ttl in [None, Some(Duration::from_millis(1)), Some(Duration::from_millis(TTL_MS_MAX))] {
            let mut object = serde_json::Map::new();
            lifetime::put_json(&mut object, ttl.map_or(TimeToLive::Forever, TimeToLive::Left));
            let line = serde_json::to_string(&object).unwrap();
            assert_eq!(of_line(&line).unwrap().for_write(7), Ok(ttl.map(Expiry::After)));
        }
    }
}
