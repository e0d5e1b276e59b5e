//! Parses and formats TTLs and expiry times in arguments, JSON and table cells.
//!
//! Invariants: [`take_json`] reads the output of [`put_json`].
//!
//! Not here: the commands that change a key's TTL (`expiry`).

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use kv_client::{LeaseId, TimeToLive};
use kv_proto::duration;
use kv_proto::limits::{EXPIRES_MS_MAX, TTL_MS_MAX};
use kv_proto::timestamp;
use kv_view::human;
use serde_json::{Map, Value};

use crate::io::file_format::EXPIRES_MS;
use crate::io::values;

/// Example durations for error messages.
const EXAMPLES: &str = "as in 10s, 5m or 1h 30m";

const TTL_MAX: Duration = Duration::from_millis(TTL_MS_MAX);

/// When the key of a line in a file expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Expiry {
    /// After a TTL, which begins with the write.
    After(Duration),
    /// At an absolute time.
    At(SystemTime),
}

impl Expiry {
    /// Returns the remaining TTL of a key that is written now.
    pub(crate) fn ttl(self) -> Duration {
        match self {
            Self::After(ttl) => ttl,
            Self::At(time) => time.duration_since(SystemTime::now()).unwrap_or_default(),
        }
    }
}

/// The options that make a written key expire.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
#[group(multiple = false)]
pub(crate) struct Lifetime {
    /// Time to live, such as 10s, 5m or 1h 30m. Default: the key does not expire
    #[arg(long, value_name = "DURATION", value_parser = parse_ttl, allow_hyphen_values = true)]
    pub(crate) ttl: Option<Duration>,
    /// Expiry time, such as 2030-12-31T00:00:00Z
    #[arg(long, value_name = "TIME", value_parser = parse_expiry_time)]
    pub(crate) until: Option<SystemTime>,
    /// Attach the key to this lease, from `kvctl lease grant`; the key is deleted when the lease ends
    #[arg(long, value_name = "ID")]
    pub(crate) lease: Option<LeaseId>,
}

/// Parses a TTL from 1 ms to a century.
pub(crate) fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = if text.starts_with('-') { Ok(Duration::ZERO) } else { duration::parse_ttl(text) };
    // Examples help more than the parser's message, except for the ambiguous unit `M`.
    let ttl = ttl.map_err(|error| {
        if duration::months_warning(text).is_some() { error } else { format!("expected a duration, {EXAMPLES}") }
    })?;
    if ttl.is_zero() {
        return Err(format!("a TTL must be positive, {EXAMPLES}"));
    }
    if ttl < Duration::from_millis(1) || ttl > TTL_MAX {
        return Err("must be at least 1ms and at most a century".to_owned());
    }
    Ok(ttl)
}

/// Parses the TTL of a lease, which is at least one second.
pub(crate) fn parse_lease(text: &str) -> Result<Duration, String> {
    let lease = parse_ttl(text)?;
    if lease < Duration::from_secs(1) { Err("must be at least 1s".to_owned()) } else { Ok(lease) }
}

/// Parses an expiry time. Refuses a time in the past, which would delete the key.
pub(crate) fn parse_expiry_time(text: &str) -> Result<SystemTime, String> {
    let time = humantime::parse_rfc3339(text)
        .map_err(|_| "expected a date and time in UTC, as in 2030-12-31T00:00:00Z".to_owned())?;
    match time.duration_since(SystemTime::now()) {
        Ok(left) if left > TTL_MAX => Err("must be within a century".to_owned()),
        Ok(_) => Ok(time),
        Err(_) => Err("that time has passed; use del to delete a key now".to_owned()),
    }
}

/// Formats the remaining TTL, or returns `None` if the key does not expire.
pub(crate) fn left(ttl: TimeToLive) -> Option<String> {
    match ttl {
        TimeToLive::Forever => None,
        TimeToLive::Left(left) => Some(human::left(left)),
    }
}

/// Adds the field `ttl_ms` if the key expires.
pub(crate) fn put_json(object: &mut Map<String, Value>, ttl: TimeToLive) {
    if let TimeToLive::Left(left) = ttl {
        object.insert("ttl_ms".into(), millis(left).into());
    }
}

/// Reads `ttl_ms`, or the `expires_ms` of an exported file. A null field counts as absent.
pub(crate) fn take_json(object: &Map<String, Value>) -> Result<Option<Expiry>, String> {
    let now = timestamp::now_ms();
    let is_absolute = object.get(EXPIRES_MS).is_some_and(|given| !given.is_null());
    let expiry = |end: u64| match end.saturating_sub(now) {
        0 => Err(format!("{EXPIRES_MS} has passed: remove the line, or use kvctl import, which skips it")),
        _ if end > EXPIRES_MS_MAX => Err(format!("{EXPIRES_MS} is after the year 9999: remove the field")),
        _ if is_absolute => Ok(Expiry::At(UNIX_EPOCH + Duration::from_millis(end))),
        left => Ok(Expiry::After(Duration::from_millis(left))),
    };
    take_expires_ms(object, now)?.map(expiry).transpose()
}

/// Returns an entry's expiry time in Unix milliseconds, which may be in the past. A TTL counts from `now_ms`.
pub(crate) fn take_expires_ms(object: &Map<String, Value>, now_ms: u64) -> Result<Option<u64>, String> {
    let given = |name: &str| object.get(name).filter(|given| !given.is_null());
    match (given("ttl_ms"), given(EXPIRES_MS)) {
        (None, None) => Ok(None),
        (Some(ttl), None) => {
            let ms = ttl.as_u64().filter(|ms| (1..=TTL_MS_MAX).contains(ms));
            let ms = ms.ok_or_else(|| format!("ttl_ms is {ttl}; it must be a whole number from 1 to {TTL_MS_MAX}"))?;
            Ok(Some(now_ms.saturating_add(ms)))
        }
        (None, Some(Value::String(text))) => parse_expires_ms(text),
        (None, Some(end)) => parse_expires_ms(&end.to_string()),
        (Some(_), Some(_)) => Err(format!("both ttl_ms and {EXPIRES_MS} are set")),
    }
}

/// Parses an expiry time in Unix milliseconds; empty text means no expiry. Accepts the number formats of spreadsheets,
/// such as a trailing `.0`.
pub(crate) fn parse_expires_ms(text: &str) -> Result<Option<u64>, String> {
    let text = text.trim();
    if text.is_empty() {
        return Ok(None);
    }
    let plain = text.strip_suffix(".0").unwrap_or(text).parse().ok();
    plain.or_else(|| exact_exponent_form(text)).or_else(|| grouped_digits(text)).map(Some).ok_or_else(|| {
        let is_short = text.contains(['E', 'e']) && text.starts_with(|first: char| first.is_ascii_digit());
        let hint = if is_short { "; a spreadsheet rounded it: format the column as text" } else { "" };
        format!("{EXPIRES_MS} is {}, not a time in milliseconds since 1970{hint}", values::shorten(text, 30))
    })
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

/// Converts a duration to whole milliseconds, saturating on overflow.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_to_live_is_positive_and_says_its_unit() {
        assert_eq!(parse_ttl("1h 30m"), Ok(Duration::from_secs(5400)));
        for (text, part) in [
            ("-1s", "must be positive"),
            ("0s", "must be positive"),
            ("10", "as in 10s"),
            ("soon", "as in 10s"),
            ("1M", "minutes or months"),
            ("1us", "at least 1ms"),
            ("200y", "at most a century"),
        ] {
            let error = parse_ttl(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn a_moment_lies_ahead_and_names_its_zone() {
        let next_year = SystemTime::now() + Duration::from_secs(365 * 86_400);
        let text = humantime::format_rfc3339(next_year).to_string();
        assert_eq!(parse_expiry_time(&text), Ok(next_year));
        for (text, part) in [
            ("2020-01-01T00:00:00Z", "has passed"),
            (text.trim_end_matches('Z'), "in UTC"),
            ("tomorrow", "in UTC"),
            ("9000-01-01T00:00:00Z", "within a century"),
        ] {
            let error = parse_expiry_time(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn a_moment_that_has_passed_is_no_time_to_live() {
        let object = |end: u64| [(EXPIRES_MS.to_owned(), end.into())].into_iter().collect::<Map<String, Value>>();
        let end = timestamp::now_ms() + 86_400_000;
        assert_eq!(take_json(&object(end)), Ok(Some(Expiry::At(UNIX_EPOCH + Duration::from_millis(end)))));
        assert!(take_json(&object(u64::MAX)).unwrap_err().contains("after the year 9999"));
        assert!(take_json(&object(1)).unwrap_err().contains("has passed"));
        assert_eq!(take_expires_ms(&object(1), 7), Ok(Some(1)));
        assert_eq!([" 7.0", "7", ""].map(parse_expires_ms), [Ok(Some(7)), Ok(Some(7)), Ok(None)]);
        assert!(parse_expires_ms("1.7E+12").unwrap_err().contains("a spreadsheet rounded it"));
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
            assert_eq!(parse_expires_ms(text), Ok(Some(4_102_444_800_001)), "{text}");
        }
        for text in ["4.10244E+12", "4.1024448000015E+12", "4.1E-1", "4,102", "4,102,44", "4,102.444,800", "-4,102,444"]
        {
            assert!(parse_expires_ms(text).is_err(), "{text}");
        }
    }

    #[test]
    fn json_brings_a_time_to_live_back() {
        for ttl in [None, Some(Duration::from_millis(1)), Some(TTL_MAX)] {
            let mut object = Map::new();
            put_json(&mut object, ttl.map_or(TimeToLive::Forever, TimeToLive::Left));
            assert_eq!(take_json(&object), Ok(ttl.map(Expiry::After)));
        }
        for wrong in [0.into(), (-1).into(), 1.5.into(), "10s".into(), (TTL_MS_MAX + 1).into()] {
            let object: Map<String, Value> = [("ttl_ms".to_owned(), wrong)].into_iter().collect();
            assert!(take_json(&object).unwrap_err().contains("whole number"), "{object:?}");
        }
    }
}
