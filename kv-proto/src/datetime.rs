//! Formats and parses calendar times such as `2030-12-31T00:00:00Z`.
//!
//! jiff does the calendar arithmetic and the formatting. The notations are scanned here, because released flags and
//! files accept spellings that jiff refuses, such as `2030-1-2 3:04:05 UTC`, and refuse some that jiff accepts.
//!
//! Invariants: no text and no time causes a panic. A time outside the years 1970 to 9999 is formatted as the nearest
//! time within them.
//!
//! Not here: lengths of time (`duration`), commit timestamps (`timestamp`).

use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use jiff::SignedDuration;
use jiff::civil::{self, DateTime};

/// Times are civil times in UTC, because the range of `jiff::Timestamp` ends a day before the year 9999 does.
const EPOCH: DateTime = civil::datetime(1970, 1, 1, 0, 0, 0, 0);

const LEAP_SECOND: i8 = 60;

/// Formats a time in UTC without a fraction: `2030-12-31T00:00:00Z`.
#[must_use]
pub fn format_seconds(time: SystemTime) -> String {
    format!("{:.0}Z", in_utc(time))
}

/// Formats a time in UTC with milliseconds: `2030-12-31T00:00:00.000Z`.
#[must_use]
pub fn format_millis(time: SystemTime) -> String {
    format!("{:.3}Z", in_utc(time))
}

/// Formats milliseconds since the Unix epoch as [`format_millis`] does.
#[must_use]
pub fn format_unix_millis(ms: u64) -> String {
    format!("{:.3}Z", EPOCH.saturating_add(Duration::from_millis(ms)))
}

/// Formats a time in UTC with nanoseconds, or without a fraction if it is a whole second.
#[must_use]
pub fn format_exact(time: SystemTime) -> String {
    let time = in_utc(time);
    let digits = if time.subsec_nanosecond() == 0 { 0 } else { 9 };
    format!("{time:.digits$}Z")
}

fn in_utc(time: SystemTime) -> DateTime {
    EPOCH.saturating_add(time.duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// Parses a time as [`parse_assuming_utc`] does, but requires the `T` and a final `Z` or `+00:00`.
#[must_use]
pub fn parse_utc(text: &str) -> Option<SystemTime> {
    let is_explicit = text.find('T') == Some(10) && (text.ends_with('Z') || text.ends_with("+00:00"));
    parse_assuming_utc(text).filter(|_| is_explicit)
}

/// Parses a time from 1970 on, such as `2030-12-31 00:00:00.5`. It may have a `T`, and end with `Z` or `+00:00`.
///
/// A leap second is read as the second before it. Callers that accept other UTC offsets remove them first.
#[must_use]
pub fn parse_assuming_utc(text: &str) -> Option<SystemTime> {
    let mut scanner = Scanner(text);
    let mut fields = scanner.fixed_width_fields("T ").filter(|fields| fields.year >= EPOCH.year())?;
    if fields.second == LEAP_SECOND {
        fields.second -= 1;
    }
    // Releases check little more than the length of the zone, so `Z[UTC]` and `Z UTC` are valid.
    let zone_bytes_max = "+00:00".len();
    let is_zone = if scanner.symbol(".").is_some() {
        fields.nanosecond = scanner.fraction_digits().unwrap_or(0);
        scanner.0 == "Z" || (scanner.0.starts_with('+') && scanner.0.len() == zone_bytes_max)
    } else {
        scanner.0 == "+00:00" || (scanner.0.starts_with('Z') && scanner.0.len() <= zone_bytes_max)
    };
    fields.at_offset(SignedDuration::ZERO).filter(|_| is_zone || scanner.0.is_empty())
}

/// Parses RFC 3339 with any UTC offset. A leap second is read as the second after it.
#[must_use]
pub fn parse_rfc3339(text: &str) -> Option<SystemTime> {
    let mut scanner = Scanner(text);
    let mut fields = scanner.fixed_width_fields("Tt ")?;
    fields.nanosecond = scanner.optional_fraction()?;
    let offset = scanner.offset(|scanner| {
        scanner.symbol(":")?;
        scanner.number(2..=2)
    })?;
    fields.at_offset(offset).filter(|_| scanner.0.is_empty())
}

/// Parses a time with a time zone as databases and spreadsheets export it.
///
/// Besides [RFC 3339](parse_rfc3339), it accepts fields of one digit, spaces around the fields, the zones `UTC` and
/// `+0100`, and the form `2030-12-31 00:00:00+01` of PostgreSQL.
#[must_use]
pub fn parse_exported(text: &str) -> Option<SystemTime> {
    // A year of two digits has no known century.
    if text.find('-') != Some(4) {
        return None;
    }
    parse_notation(text, Notation::Iso).or_else(|| parse_notation(text, Notation::Postgres))
}

/// The notations of [`parse_exported`].
#[derive(Clone, Copy, PartialEq, Eq)]
enum Notation {
    /// A `T` or a space follows the date, and an offset has minutes. Spaces may surround every field.
    Iso,
    /// There is no `T`, and an offset may lack its minutes. Spaces may only precede a field.
    Postgres,
}

fn parse_notation(text: &str, notation: Notation) -> Option<SystemTime> {
    let is_iso = notation == Notation::Iso;
    let field_after = |scanner: &mut Scanner<'_>, separator: &str| {
        if is_iso {
            scanner.skip_spaces();
        }
        scanner.symbol(separator)?;
        scanner.skip_spaces().number(1..=2)
    };
    let mut scanner = Scanner(text.strip_prefix('+').unwrap_or(text));
    let year = scanner.number(1..=4)?;
    let (month, day) = (field_after(&mut scanner, "-")?, field_after(&mut scanner, "-")?);
    if is_iso {
        scanner.symbol("Tt ")?;
    }
    let hour = scanner.skip_spaces().number(1..=2)?;
    let (minute, second) = (field_after(&mut scanner, ":")?, field_after(&mut scanner, ":")?);
    let fields = Fields { year, month, day, hour, minute, second, nanosecond: scanner.optional_fraction()? };

    let mut zone = Scanner(if is_iso { scanner.0.trim() } else { scanner.0.trim_start() });
    if is_iso && zone.0.eq_ignore_ascii_case("UTC") {
        return fields.at_offset(SignedDuration::ZERO);
    }
    let offset = zone.offset(|zone| {
        zone.0 = zone.0.trim_start_matches(|character: char| character == ':' || character.is_whitespace());
        if zone.0.is_empty() && !is_iso { Some(0) } else { zone.number(2..=2) }
    })?;
    fields.at_offset(offset).filter(|_| zone.0.is_empty())
}

/// A date and a time of day as written, not yet validated.
#[derive(Clone, Copy)]
struct Fields {
    year: i16,
    month: i8,
    day: i8,
    hour: i8,
    minute: i8,
    second: i8,
    nanosecond: i32,
}

impl Fields {
    /// Returns the time in a zone that is `offset` ahead of UTC, or `None` if the calendar has no such time.
    fn at_offset(self, offset: SignedDuration) -> Option<SystemTime> {
        let Self { year, month, day, hour, minute, second, nanosecond } = self;
        let leap = i8::from(second == LEAP_SECOND);
        let local = DateTime::new(year, month, day, hour, minute, second - leap, nanosecond).ok()?;
        let since_epoch = local.duration_since(EPOCH) + SignedDuration::from_secs(leap.into()) - offset;
        if since_epoch.is_negative() {
            UNIX_EPOCH.checked_sub(since_epoch.unsigned_abs())
        } else {
            UNIX_EPOCH.checked_add(since_epoch.unsigned_abs())
        }
    }
}

/// The unread rest of a text. Each method consumes the part that it returns.
struct Scanner<'a>(&'a str);

impl<'a> Scanner<'a> {
    /// Reads one of the given characters.
    fn symbol(&mut self, any_of: &str) -> Option<()> {
        self.0 = self.0.strip_prefix(|character| any_of.contains(character))?;
        Some(())
    }

    fn skip_spaces(&mut self) -> &mut Self {
        self.0 = self.0.trim_start();
        self
    }

    /// Reads as many digits as `count` allows.
    fn digits(&mut self, count: RangeInclusive<usize>) -> Option<&'a str> {
        let found = self.0.bytes().take(*count.end()).take_while(u8::is_ascii_digit).count();
        let (digits, rest) = self.0.split_at_checked(found).filter(|_| count.contains(&found))?;
        self.0 = rest;
        Some(digits)
    }

    fn number<T: std::str::FromStr>(&mut self, digits: RangeInclusive<usize>) -> Option<T> {
        self.digits(digits)?.parse().ok()
    }

    /// Reads `2030-12-31T00:00:00`, with one of `separators` in place of the `T`.
    fn fixed_width_fields(&mut self, separators: &str) -> Option<Fields> {
        let year = self.number(4..=4)?;
        let mut after = |separator: &str| self.symbol(separator).and_then(|()| self.number(2..=2));
        let (month, day) = (after("-")?, after("-")?);
        let (hour, minute, second) = (after(separators)?, after(":")?, after(":")?);
        Some(Fields { year, month, day, hour, minute, second, nanosecond: 0 })
    }

    /// Reads the digits after a decimal point as nanoseconds. Digits beyond the ninth are dropped.
    fn fraction_digits(&mut self) -> Option<i32> {
        format!("{:0<9.9}", self.digits(1..=usize::MAX)?).parse().ok()
    }

    /// Reads a decimal point and its digits as nanoseconds. Returns 0 if there is no point.
    fn optional_fraction(&mut self) -> Option<i32> {
        if self.symbol(".").is_some() { self.fraction_digits() } else { Some(0) }
    }

    /// Reads `Z` or a UTC offset. `minutes` reads the part after the hours.
    fn offset(&mut self, minutes: impl FnOnce(&mut Self) -> Option<i64>) -> Option<SignedDuration> {
        if self.symbol("Zz").is_some() {
            return Some(SignedDuration::ZERO);
        }
        // U+2212 is the minus sign of ISO 8601.
        let sign = self.symbol("+").map(|()| 1).or_else(|| self.symbol("-\u{2212}").map(|()| -1))?;
        let (hours, minutes): (i64, i64) = (self.number(2..=2)?, minutes(self)?);
        (hours < 24 && minutes < 60).then(|| SignedDuration::from_mins(sign * (hours * 60 + minutes)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::EXPIRES_MS_MAX;

    /// 2100-01-01T00:00:00Z in milliseconds since the Unix epoch.
    const Y2100_MS: u64 = 4_102_444_800_000;

    type Parser = fn(&str) -> Option<SystemTime>;

    /// The parsers by the letters that the tables use.
    const PARSERS: [(char, Parser); 4] =
        [('u', parse_utc), ('a', parse_assuming_utc), ('r', parse_rfc3339), ('e', parse_exported)];

    fn at(ms: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(ms)
    }

    #[test]
    fn formatted_times_have_a_fixed_width_and_are_rounded_down() {
        let time = at(Y2100_MS) - Duration::from_nanos(100);
        assert_eq!(format_seconds(time), "2099-12-31T23:59:59Z");
        assert_eq!(format_millis(time), "2099-12-31T23:59:59.999Z");
        assert_eq!(format_exact(time), "2099-12-31T23:59:59.999999900Z");
        assert_eq!(format_exact(at(Y2100_MS)), "2100-01-01T00:00:00Z");
        assert_eq!(format_millis(at(Y2100_MS)), "2100-01-01T00:00:00.000Z");
        assert_eq!(format_unix_millis(951_782_400_050), "2000-02-29T00:00:00.050Z");
    }

    #[test]
    fn a_time_out_of_range_is_formatted_as_the_nearest_one() {
        assert_eq!(format_seconds(UNIX_EPOCH - Duration::from_secs(1)), "1970-01-01T00:00:00Z");
        assert_eq!(format_seconds(at(u64::MAX)), "9999-12-31T23:59:59Z");
        for ms in [EXPIRES_MS_MAX, EXPIRES_MS_MAX + 1, u64::MAX] {
            assert_eq!(format_unix_millis(ms), "9999-12-31T23:59:59.999Z");
        }
    }

    #[test]
    fn each_parser_accepts_its_spellings_and_no_others() {
        let start = at(Y2100_MS);
        for (text, accepted_by, expected) in [
            ("2100-01-01T00:00:00Z", "uare", start),
            ("2100-01-01T00:00:00+00:00", "uare", start),
            ("2100-01-01T00:00:00.5+00:00", "uare", at(Y2100_MS + 500)),
            ("2100-01-01T00:00:00.0000000019999Z", "uare", start + Duration::from_nanos(1)),
            ("1970-01-01T00:00:00Z", "uare", UNIX_EPOCH),
            ("2000-02-29T00:00:00Z", "uare", at(951_782_400_000)),
            ("9999-12-31T23:59:59.999Z", "uare", at(EXPIRES_MS_MAX)),
            ("2100-01-01T00:00:00.Z", "ua", start),
            ("2100-01-01 00:00:00Z", "are", start),
            ("2100-01-01T00:00:00", "a", start),
            ("2100-01-01 00:00:00.25", "a", at(Y2100_MS + 250)),
            ("2100-01-01T00:00:00Z[UTC]", "a", start),
            ("2100-01-01t00:00:00z", "re", start),
            ("2100-01-01T00:00:00-00:00", "re", start),
            ("2100-01-01T23:59:00+23:59", "re", start),
            ("2099-12-31T18:30:00\u{2212}05:30", "re", start),
            ("1969-12-31T23:59:59.5Z", "re", UNIX_EPOCH - Duration::from_millis(500)),
            ("9999-12-31T23:59:59.999-01:00", "re", at(EXPIRES_MS_MAX + 3_600_000)),
            ("2100-1-1T0:0:0Z", "e", start),
            ("2100- 01 - 01  00 : 00 : 00 utc ", "e", start),
            ("2100-01-01T01:00:00+0100", "e", start),
            ("2100-01-01 01:00:00 +01 00", "e", start),
            ("2100-01-01 01:00:00+01", "e", start),
            ("2100-01-01\t01:00:00.5 +01", "e", at(Y2100_MS + 500)),
        ] {
            for (letter, parse) in PARSERS {
                assert_eq!(parse(text), accepted_by.contains(letter).then_some(expected), "{letter}: {text}");
            }
        }
    }

    #[test]
    fn every_parser_refuses_impossible_times_and_other_notations() {
        for text in [
            "",
            "2100-01-01",
            "2100-01-01T00:00Z",
            "21000101T000000Z",
            "30-01-01T00:00:00Z",
            "10000-01-01T00:00:00Z",
            "+002100-01-01T00:00:00Z",
            "2100-02-29T00:00:00Z",
            "2100-13-01T00:00:00Z",
            "2100-01-00T00:00:00Z",
            "2100-01-01T24:00:00Z",
            "2100-01-01T00:60:00Z",
            "2100-01-01T00:00:61Z",
            "2100-01-01T00:00:00,5Z",
            "2100-01-01T00:00:00+01",
            "2100-01-01T00:00:00+24:00",
            "2100-01-01T00:00:00+01:60",
            "2100-01-01T00:00:00+01:00:00",
            "2100-01-01T00:00:00+01:00[Europe/Paris]",
            "2100-01-01T00:00:0é",
        ] {
            for (letter, parse) in PARSERS {
                assert_eq!(parse(text), None, "{letter}: {text}");
            }
        }
    }

    #[test]
    fn a_leap_second_is_read_as_an_adjacent_second() {
        let times = PARSERS.map(|(_, parse)| parse("2099-12-31T23:59:60.5Z").unwrap());
        assert_eq!(times, [Y2100_MS - 500, Y2100_MS - 500, Y2100_MS + 500, Y2100_MS + 500].map(at));
    }
}
