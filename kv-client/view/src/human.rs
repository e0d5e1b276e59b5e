//! Human-readable formatting of sizes, durations, counts and rates.
//!
//! Not here: keys and values (`text`).

use std::time::Duration;

use bytesize::ByteSize;
pub use kv_proto::timestamp::now_ms;
pub use kv_proto::words::{list, nodes};

/// The placeholder for a missing value.
pub const NOTHING: &str = "-";

/// Formats a size: `14.2 MiB`.
pub fn size(bytes: u64) -> String {
    ByteSize::b(bytes).display().iec().to_string()
}

/// Nodes estimate sizes from whole blocks of flushed files, so thousands of small keys can come to 0 or 1 byte.
const ESTIMATE_BYTES_MIN: u64 = 1 << 20;

/// Formats a node's estimate of stored data. A small one is shown as a bound, so that data is never taken for absent.
pub fn size_on_disk(bytes: u64) -> String {
    if bytes < ESTIMATE_BYTES_MIN { format!("< {} MiB", ESTIMATE_BYTES_MIN >> 20) } else { size(bytes) }
}

/// Formats the estimate that counts towards a space quota, which is 0 for none. A bound would hide how much of a tiny
/// quota is left.
pub fn quota_used(bytes: u64, quota: u64) -> String {
    if (1..=ESTIMATE_BYTES_MIN).contains(&quota) { size(bytes) } else { size_on_disk(bytes) }
}

/// Formats a duration in its two largest units: `3d 4h`, `12m 5s`, `850ms`.
pub fn duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    let days = seconds / 86_400;
    let hours = seconds / 3600 % 24;
    let minutes = seconds / 60 % 60;
    if days > 0 {
        format!("{days}d {hours}h")
    } else if hours > 0 {
        format!("{hours}h {minutes}m")
    } else if minutes > 0 {
        format!("{minutes}m {}s", seconds % 60)
    } else if seconds >= 10 {
        format!("{seconds}s")
    } else if seconds > 0 {
        format!("{:.1}s", duration.as_secs_f64())
    } else if (1..10).contains(&duration.as_millis()) {
        format!("{:.1}ms", duration.as_secs_f64() * 1e3)
    } else if duration.is_zero() {
        "0s".to_owned()
    } else if duration.as_millis() > 0 {
        format!("{}ms", duration.as_millis())
    } else {
        format!("{}µs", duration.as_micros())
    }
}

/// Formats a duration given in microseconds.
pub fn micros(micros: u64) -> String {
    duration(Duration::from_micros(micros))
}

/// Formats a remaining time, rounded up so that a TTL that was just set shows in full.
pub fn left(left: Duration) -> String {
    let ms = u64::try_from(left.as_millis()).unwrap_or(u64::MAX);
    let shown: u64 = match ms {
        10_000.. => 1000,
        1000.. => 100,
        _ => 1,
    };
    duration(Duration::from_millis(ms.div_ceil(shown).saturating_mul(shown)))
}

/// Formats a duration given in fractional seconds, such as CPU time.
pub fn seconds(seconds: f64) -> String {
    Duration::try_from_secs_f64(seconds).map_or_else(|_| NOTHING.to_owned(), duration)
}

/// Formats a count with its noun: `1 shard`, `2 shards`.
pub fn count(number: usize, noun: &str) -> String {
    if number == 1 { format!("1 {noun}") } else { format!("{} {noun}s", grouped(number as u64)) }
}

/// Formats a number of entries: `1 entry`, `2,000 entries`.
pub fn entries(number: u64) -> String {
    format!("{} {}", grouped(number), if number == 1 { "entry" } else { "entries" })
}

/// Formats a number with thousands separators: `12,345,678`.
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (position, digit) in digits.chars().enumerate() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Rounds to the nearest non-negative integer.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
pub fn whole(number: f64) -> u64 {
    number.round() as u64
}

/// Formats a rate per second: `12,345`, or `0.3` if it is low.
pub fn rate(rate: f64) -> String {
    if (0.05..10.0).contains(&rate) { format!("{rate:.1}") } else { grouped(whole(rate)) }
}

/// Formats a fraction of 1 as a percentage: `71 %`.
pub fn percent(part: f64) -> String {
    format!("{} %", whole(100.0 * part))
}

/// Formats shard IDs in the given order: `shard 7`, `shards 2, 4 and 6`, `shards 2 to 9`.
pub fn shards(ids: &[u64]) -> String {
    match ids {
        [only] => format!("shard {only}"),
        [first, .., last] if ids.len() > 2 && ids.iter().copied().eq(*first..=*last) => {
            format!("shards {first} to {last}")
        }
        ids => format!("shards {}", list(ids)),
    }
}

/// Formats the time since `then_ms`, or a placeholder if that is 0. Both are milliseconds since the Unix epoch.
pub fn age(now_ms: u64, then_ms: u64) -> String {
    if then_ms == 0 { NOTHING.to_owned() } else { duration(Duration::from_millis(now_ms.saturating_sub(then_ms))) }
}

/// Formats Unix milliseconds as RFC 3339 in UTC. That format ends with the year 9999, and later times are shown as its
/// end.
pub fn datetime(ms: u64) -> String {
    kv_proto::datetime::format_unix_millis(ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_after_the_year_9999_is_shown_as_its_end() {
        assert_eq!(datetime(u64::MAX), "9999-12-31T23:59:59.999Z");
    }

    #[test]
    fn durations_keep_the_two_largest_units() {
        let shown = [(90_061_000, "1d 1h"), (3_660_000, "1h 1m"), (61_000, "1m 1s"), (12_345, "12s"), (1_250, "1.2s")];
        for (ms, text) in shown {
            assert_eq!(duration(Duration::from_millis(ms)), text);
        }
        let short = [(850, "850µs"), (2_340, "2.3ms"), (9_900, "9.9ms"), (12_345, "12ms")];
        for (micros, text) in short {
            assert_eq!(duration(Duration::from_micros(micros)), text);
        }
    }

    #[test]
    fn a_remaining_ttl_is_rounded_to_the_value_that_was_just_set() {
        for (ms, text) in
            [(29_990, "30s"), (9_997, "10s"), (1_999, "2.0s"), (59_999, "1m 0s"), (3_599_900, "1h 0m"), (499, "499ms")]
        {
            assert_eq!(left(Duration::from_millis(ms)), text);
        }
    }

    #[test]
    fn numbers_and_lists_read_well() {
        assert_eq!(grouped(1_234_567), "1,234,567");
        assert_eq!(grouped(12), "12");
        assert_eq!(count(1, "shard"), "1 shard");
        assert_eq!(count(2000, "shard"), "2,000 shards");
        assert_eq!(shards(&[7]), "shard 7");
        assert_eq!(shards(&[2, 3]), "shards 2 and 3");
        assert_eq!(shards(&[2, 3, 4]), "shards 2 to 4");
        assert_eq!(shards(&[2, 3, 5]), "shards 2, 3 and 5");
        assert_eq!(shards(&[6, 5, 4]), "shards 6, 5 and 4");
        assert_eq!(shards(&[2, 9, 4]), "shards 2, 9 and 4");
        assert_eq!(size(1536), "1.5 KiB");
        assert_eq!([0.0, 0.01, 0.25, 9.94, 12_345.6].map(rate), ["0", "0", "0.2", "9.9", "12,346"]);
        assert_eq!(percent(0.713), "71 %");
    }

    #[test]
    fn a_small_estimate_is_shown_as_a_bound() {
        assert_eq!([0, 1, 1 << 20].map(size_on_disk), ["< 1 MiB", "< 1 MiB", "1.0 MiB"]);
        assert_eq!([0, 4096, 1 << 30].map(|quota| quota_used(2048, quota)), ["< 1 MiB", "2.0 KiB", "< 1 MiB"]);
    }
}
