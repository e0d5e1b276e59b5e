//! Parses TTLs and expiry times in arguments, and formats them.
//!
//! Not here: the commands that change a key's TTL (`expiry`), the columns and fields of files (`expiry_fields`).

use std::time::{Duration, SystemTime};

use kv_client::{LeaseId, TimeToLive};
use kv_proto::limits::TTL_MS_MAX;
use kv_proto::{datetime, duration};
use kv_view::human;
use serde_json::{Map, Value};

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
    let time = datetime::parse_utc(text)
        .ok_or_else(|| "expected a date and time in UTC, as in 2030-12-31T00:00:00Z".to_owned())?;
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

/// Converts a duration to whole milliseconds, saturating on overflow.
pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ttl_must_be_positive_and_have_a_unit() {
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
    fn an_expiry_time_must_be_in_the_future_and_have_a_time_zone() {
        let next_year = SystemTime::now() + Duration::from_secs(365 * 86_400);
        let text = datetime::format_exact(next_year);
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
}
