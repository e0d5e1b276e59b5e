//! Reads the `grpc-timeout` header, and derives the server's timeout from the client's.
//!
//! Not here: the timeout in a request's own header (kv-node-serving, `requests::validate`).

use std::ops::RangeInclusive;
use std::time::Duration;

/// Bounds of the margin by which a response precedes the client's timeout. The margin is a tenth of the timeout. The
/// lower bound lets timers fire in order.
const RESPONSE_MARGIN: RangeInclusive<Duration> = Duration::from_millis(2)..=Duration::from_millis(50);

/// The parsed `grpc-timeout` header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrpcTimeout {
    /// The request has no such header.
    Absent,
    /// The value violates the gRPC specification.
    Malformed,
    /// The client's timeout.
    Given(Duration),
}

/// Returns the server's timeout for a client timeout of `given`. It is slightly shorter, so that the client receives a
/// reason and an outcome instead of the transport's bare `CANCELLED`.
#[must_use]
#[inline]
pub fn due(given: Duration) -> Duration {
    given.saturating_sub((given / 10).clamp(*RESPONSE_MARGIN.start(), *RESPONSE_MARGIN.end()))
}

/// Reads a `grpc-timeout` value: at most eight digits and a unit.
#[must_use]
pub fn grpc_timeout(value: Option<&[u8]>) -> GrpcTimeout {
    let Some(value) = value else { return GrpcTimeout::Absent };
    let parsed = || {
        let (unit, digits) = value.split_last()?;
        if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
            return None;
        }
        let number: u64 = std::str::from_utf8(digits).ok()?.parse().ok()?;
        match unit {
            b'H' => Some(Duration::from_secs(number * 3600)),
            b'M' => Some(Duration::from_secs(number * 60)),
            b'S' => Some(Duration::from_secs(number)),
            b'm' => Some(Duration::from_millis(number)),
            b'u' => Some(Duration::from_micros(number)),
            b'n' => Some(Duration::from_nanos(number)),
            _ => None,
        }
    };
    parsed().map_or(GrpcTimeout::Malformed, GrpcTimeout::Given)
}
