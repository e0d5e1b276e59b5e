//! Parses durations such as `500ms` or `1h 30m` for flags, settings and REST parameters.
//!
//! Invariants: no text causes a panic.

use std::time::Duration;

/// The longest period of a timer. Adding a small multiple of it to an `Instant` cannot overflow.
pub const TIMER_MAX: Duration = Duration::from_secs(10_000 * 366 * 24 * 3600);

/// Parses a duration of any length. Use [`parse_timer`] for one that is added to a time.
///
/// # Errors
/// If the text is not a duration, or is longer than [`Duration::MAX`].
#[expect(clippy::disallowed_methods, reason = "this is the wrapper")]
pub fn parse(text: &str) -> Result<Duration, String> {
    // humantime panics if terms add up to exactly 2^64 seconds, which a single term cannot.
    let mut terms = terms(text).filter_map(|term| humantime::parse_duration(term).ok());
    terms.try_fold(Duration::ZERO, Duration::checked_add).ok_or("the duration is too long")?;
    humantime::parse_duration(text).map_err(|error| error.to_string())
}

/// Parses a duration of at most [`TIMER_MAX`].
///
/// # Errors
/// If the text is not a duration, or is longer.
pub fn parse_timer(text: &str) -> Result<Duration, String> {
    let duration = parse(text)?;
    if duration > TIMER_MAX { Err("must be at most 10000 years".to_owned()) } else { Ok(duration) }
}

/// Parses a TTL, or another duration in which the ambiguous unit `M` is refused.
///
/// # Errors
/// If the text is not a duration, or uses the unit `M`.
pub fn parse_ttl(text: &str) -> Result<Duration, String> {
    if has_ambiguous_unit(text) {
        Err("M could be minutes or months: write m or months".to_owned())
    } else {
        parse(text)
    }
}

/// Returns a warning for the user if the text is a duration with the unit `M`.
///
/// [`parse`] reads `30M` as 30 months, because released flags and settings do, but users usually mean minutes.
#[must_use]
pub fn months_warning(text: &str) -> Option<String> {
    (has_ambiguous_unit(text) && parse(text).is_ok())
        .then(|| format!("the M in {text:?} means months: write m for minutes, or months to avoid this warning"))
}

fn has_ambiguous_unit(text: &str) -> bool {
    text.contains('M')
}

/// Splits the text after each unit.
fn terms(mut text: &str) -> impl Iterator<Item = &str> {
    std::iter::from_fn(move || {
        let from_unit = text.trim_start_matches(|character: char| !character.is_alphabetic());
        let rest = from_unit.trim_start_matches(char::is_alphabetic);
        let term = text.strip_suffix(rest).filter(|term| !term.is_empty())?;
        text = rest;
        Some(term)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_added_up_to_the_longest_duration() {
        assert_eq!(parse("0"), Ok(Duration::ZERO));
        assert_eq!(parse("1m 1.5s2µs"), Ok(Duration::from_micros(61_500_002)));
        assert_eq!(parse("18446744073709551615s 999999999ns"), Ok(Duration::MAX));
        assert_eq!(parse(&humantime::format_duration(Duration::MAX).to_string()), Ok(Duration::MAX));
        for text in ["", "5", "1s 0", "-1s", "1é", "18446744073709551616s"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn terms_that_add_up_to_an_overflow_are_refused() {
        for text in [
            "18446744073709551615s 1000ms",
            "18446744073709551615s1000000µs",
            "0.5s 18446744073709551615.5s",
            "9223372036854775808s 9 223 372 036 854 775 807 s 1000000000ns",
            "307445734561825860m 15s 1000ms and more",
        ] {
            assert_eq!(parse(text), Err("the duration is too long".to_owned()), "{text}");
        }
    }

    #[test]
    fn a_capital_m_is_refused_in_a_ttl_and_means_months_with_a_warning_elsewhere() {
        assert!(parse_ttl("30M").unwrap_err().contains("minutes or months"));
        assert_eq!(parse_ttl("30m"), Ok(Duration::from_secs(1800)));
        assert_eq!(parse("30M").unwrap(), parse("30months").unwrap());
        assert!(months_warning("1h 30M").unwrap().contains("means months"));
        for text in ["30m", "30months", "30MiB", ""] {
            assert_eq!(months_warning(text), None, "{text}");
        }
    }

    #[test]
    fn a_timer_is_limited() {
        assert!(parse_timer("10000y").is_ok());
        assert_eq!(parse_timer("18446744073709551615s"), Err("must be at most 10000 years".to_owned()));
    }
}
