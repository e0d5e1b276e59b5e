//! Parses and formats durations such as `500ms` or `1h 30m` for flags, settings and REST parameters.
//!
//! A duration is `0`, or a sum of terms in any order. A term is a decimal number and a unit, and may contain spaces
//! anywhere but within the unit. jiff's duration format is no substitute: its months and years have no fixed length,
//! and it refuses repeated or unordered units.
//!
//! Invariants: no text causes a panic. A formatted duration parses to the same value.
//!
//! Not here: calendar times (`datetime`).

use std::time::Duration;

/// The longest period of a timer. Adding a small multiple of it to an `Instant` cannot overflow.
pub const TIMER_MAX: Duration = Duration::from_secs(10_000 * 366 * 24 * 3600);

const SECOND_NS: u128 = 1_000_000_000;
const HOUR_NS: u128 = 3600 * SECOND_NS;
const DAY_NS: u128 = 24 * HOUR_NS;

const TOO_LONG: &str = "the duration is too long";

/// Characters of the input in an error message.
const EXCERPT_CHARS_MAX: usize = 24;

/// A unit of time.
struct Unit {
    nanos: u128,
    /// The accepted spellings.
    names: &'static [&'static str],
    /// The formatted name, in the singular and the plural. `None` if the unit is only parsed.
    formatted: Option<[&'static str; 2]>,
}

/// The units, longest first. A year has 365.25 days, and a month 30.44.
const UNITS: [Unit; 10] = [
    Unit {
        nanos: DAY_NS * 36_525 / 100,
        names: &["y", "yr", "yrs", "year", "years"],
        formatted: Some(["year", "years"]),
    },
    Unit { nanos: DAY_NS * 3044 / 100, names: &["M", "month", "months"], formatted: Some(["month", "months"]) },
    Unit { nanos: DAY_NS * 7, names: &["w", "wk", "wks", "week", "weeks"], formatted: None },
    Unit { nanos: DAY_NS, names: &["d", "day", "days"], formatted: Some(["day", "days"]) },
    Unit { nanos: HOUR_NS, names: &["h", "hr", "hrs", "hour", "hours"], formatted: Some(["h"; 2]) },
    Unit { nanos: SECOND_NS * 60, names: &["m", "min", "mins", "minute", "minutes"], formatted: Some(["m"; 2]) },
    Unit { nanos: SECOND_NS, names: &["s", "sec", "secs", "second", "seconds"], formatted: Some(["s"; 2]) },
    Unit { nanos: 1_000_000, names: &["ms", "msec", "millis"], formatted: Some(["ms"; 2]) },
    Unit { nanos: 1000, names: &["us", "µs", "usec"], formatted: Some(["us"; 2]) },
    Unit { nanos: 1, names: &["ns", "nsec", "nanos"], formatted: Some(["ns"; 2]) },
];

/// Formats a duration exactly, as in `2days 1h 500ms`.
#[must_use]
pub fn format(duration: Duration) -> String {
    let mut rest = duration.as_nanos();
    let mut terms = Vec::new();
    for unit in &UNITS {
        let Some([singular, plural]) = unit.formatted else { continue };
        match rest / unit.nanos {
            0 => {}
            1 => terms.push(format!("1{singular}")),
            count => terms.push(format!("{count}{plural}")),
        }
        rest %= unit.nanos;
    }
    if terms.is_empty() { "0s".to_owned() } else { terms.join(" ") }
}

/// Parses a duration of any length. Use [`parse_timer`] for one that is added to a time.
///
/// # Errors
/// If the text is not a duration, or is longer than [`Duration::MAX`].
pub fn parse(text: &str) -> Result<Duration, String> {
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let mut rest = text.trim();
    if rest.is_empty() {
        return Err("the duration is empty".to_owned());
    }
    let mut sum = Duration::ZERO;
    while !rest.is_empty() {
        let (number, from_unit) =
            split_while(rest, |next| next.is_ascii_digit() || next == '.' || next.is_whitespace());
        let (unit, after_unit) = split_while(from_unit, char::is_alphabetic);
        if !number.starts_with(|first: char| first.is_ascii_digit()) {
            return Err(format!("expected a number at {:?}", excerpt(rest)));
        }
        if unit.is_empty() && !after_unit.is_empty() {
            return Err(format!("expected a unit at {:?}", excerpt(after_unit)));
        }
        sum = sum.checked_add(term(&number.replace(char::is_whitespace, ""), unit)?).ok_or(TOO_LONG)?;
        rest = after_unit.trim_start();
    }
    Ok(sum)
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

/// Returns the value of one term. `number` consists of digits and points, and starts with a digit.
fn term(number: &str, unit_name: &str) -> Result<Duration, String> {
    let (whole, fraction) = number.split_once('.').map_or((number, None), |(whole, digits)| (whole, Some(digits)));
    if fraction.is_some_and(|digits| digits.is_empty() || digits.contains('.')) {
        return Err(format!("{:?} is not a number such as 2 or 1.5", excerpt(number)));
    }
    let whole: u64 = whole.parse().map_err(|_| TOO_LONG)?;
    if unit_name.is_empty() {
        return Err(format!("time unit needed, for example {whole}sec or {whole}ms"));
    }
    let unit = UNITS.iter().find(|unit| unit.names.contains(&unit_name)).ok_or_else(|| {
        format!("unknown time unit {:?}: use ns, us, ms, s, m, h, d, w, months or y", excerpt(unit_name))
    })?;
    let fraction_ns = fraction.map_or(Some(0), |digits| fraction_nanos(digits, unit)).ok_or_else(|| {
        format!("{}{unit_name} is too precise: use whole numbers of smaller units, down to ns", excerpt(number))
    })?;
    let nanos = u128::from(whole) * unit.nanos + fraction_ns;
    let seconds = u64::try_from(nanos / SECOND_NS).map_err(|_| TOO_LONG)?;
    Ok(Duration::new(seconds, u32::try_from(nanos % SECOND_NS).unwrap_or_default()))
}

/// Returns the value of the digits after a decimal point. Nothing is rounded: the value must be a whole number of
/// nanoseconds, or of seconds if the unit is an hour or longer. The unit `ns` takes no fraction.
fn fraction_nanos(digits: &str, unit: &Unit) -> Option<u128> {
    let scale = u128::from(10_u64.checked_pow(digits.len().try_into().ok()?)?);
    let scaled = digits.parse::<u128>().ok()? * unit.nanos;
    let resolution = if unit.nanos >= HOUR_NS { SECOND_NS } else { 1 };
    (unit.nanos > 1 && scaled.is_multiple_of(scale * resolution)).then_some(scaled / scale)
}

/// Splits the text before the first character that does not match.
fn split_while(text: &str, matches: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|character| !matches(character)).unwrap_or(text.len()))
}

/// Returns the start of a text, to keep an error message short.
fn excerpt(text: &str) -> String {
    text.chars().take(EXCERPT_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_are_added_up_to_the_longest_duration() {
        assert_eq!(parse("0"), Ok(Duration::ZERO));
        assert_eq!(parse("1m 1.5s2µs"), Ok(Duration::from_micros(61_500_002)));
        assert_eq!(parse("18446744073709551615s 999999999ns"), Ok(Duration::MAX));
        assert_eq!(parse(&format(Duration::MAX)), Ok(Duration::MAX));
        for text in ["", "5", "1s 0", "-1s", "1é", "18446744073709551616s"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn every_spelling_of_a_unit_is_accepted() {
        for (names, expected) in [
            ("ns nsec nanos", Duration::from_nanos(1)),
            ("us µs usec", Duration::from_micros(1)),
            ("ms msec millis", Duration::from_millis(1)),
            ("s sec secs second seconds", Duration::from_secs(1)),
            ("m min mins minute minutes", Duration::from_secs(60)),
            ("h hr hrs hour hours", Duration::from_secs(3600)),
            ("d day days", Duration::from_secs(86_400)),
            ("w wk wks week weeks", Duration::from_secs(604_800)),
            ("M month months", Duration::from_secs(2_630_016)),
            ("y yr yrs year years", Duration::from_secs(31_557_600)),
        ] {
            for name in names.split(' ') {
                assert_eq!(parse(&format!("3{name}")), Ok(expected * 3), "{name}");
            }
        }
    }

    #[test]
    fn terms_may_repeat_in_any_order_with_spaces_and_fractions() {
        for (text, ms) in [
            ("30s1m", 90_000),
            ("1s 1s 1s", 3000),
            (" \t2 min\u{a0}\n", 120_000),
            ("1 000 ms", 1000),
            ("007s", 7000),
            ("1 . 2 5 s", 1250),
            ("0.001m", 60),
            ("0.500000000000s", 500),
            ("20000000000000ms", 20_000_000_000_000),
            ("1.5h 0.5d", 48_600_000),
            ("0.5y", 15_778_800_000),
        ] {
            assert_eq!(parse(text), Ok(Duration::from_millis(ms)), "{text}");
        }
    }

    #[test]
    fn a_refusal_names_the_faulty_part() {
        for (text, part) in [
            (" ", "is empty"),
            ("5", "time unit needed, for example 5sec or 5ms"),
            ("00", "time unit needed"),
            ("0 ", "time unit needed"),
            ("+1s", r#"expected a number at "+1s""#),
            (".5s", r#"expected a number at ".5s""#),
            ("PT1S", r#"expected a number at "PT1S""#),
            ("1h ago", r#"expected a number at "ago""#),
            ("1h, 2m", r#"expected a number at ", 2m""#),
            ("1,5s", r#"expected a unit at ",5s""#),
            ("01:30:00", r#"expected a unit at ":30:00""#),
            ("1.s", r#""1." is not a number"#),
            ("1.2.3s", r#""1.2.3" is not a number"#),
            ("1S", r#"unknown time unit "S": use ns,"#),
            ("1mo", "unknown time unit"),
            ("1milliseconds", "unknown time unit"),
            ("1.0ns", "1.0ns is too precise"),
            ("0.0000000001s", "too precise"),
            ("0.001h", "too precise"),
            ("584542046091y", "too long"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }

    #[test]
    fn a_formatted_duration_is_read_back() {
        for text in ["0s", "100ms", "1m 30s", "1day", "14days", "1year 1month", "2years 11months 29days 23h 2us 1ns"] {
            assert_eq!(format(parse(text).unwrap()), text);
        }
        assert_eq!(format(Duration::from_secs(31 * 86_400)), "1month 13h 26m 24s");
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
