//! Parses request fields that many REST routes share: bytes, versions, durations, expiry and consistency. Does no I/O.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use kv_proto::ids::LeaseId;
use kv_proto::limits::TTL_MS_MAX;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::{Consistency, Expiry, ReadOptions};

use crate::problem::{Problem, invalid};

/// Parses an optional byte string, given either as text in `name` or encoded in `name_base64`.
pub(super) fn bytes(name: &str, text: Option<String>, encoded: Option<String>) -> Result<Option<Bytes>, Problem> {
    match (text, encoded) {
        (Some(_), Some(_)) => Err(invalid(name, "is set both as text and in base64: use only one")),
        (None, Some(encoded)) => base64(&format!("{name}_base64"), encoded).map(Some),
        (text, None) => Ok(text.map(Bytes::from)),
    }
}

/// Parses a required byte string, given either as text or in base64.
pub(super) fn required(name: &str, text: Option<String>, encoded: Option<String>) -> Result<Bytes, Problem> {
    bytes(name, text, encoded)?.ok_or_else(|| invalid(name, "is required"))
}

/// Decodes base64, ignoring the line breaks that the `base64` program inserts.
pub(super) fn base64(name: &str, mut encoded: String) -> Result<Bytes, Problem> {
    encoded.retain(|letter| !matches!(letter, '\r' | '\n'));
    STANDARD.decode(encoded).map(Bytes::from).map_err(|error| invalid(name, format!("is not base64: {error}")))
}

/// A version, bare or as an ETag. A proxy that compresses a response marks its ETag as weak, but the version is still
/// exact.
pub(super) fn version(name: &str, text: &str) -> Result<u64, Problem> {
    text.strip_prefix("W/")
        .unwrap_or(text)
        .trim_matches('"')
        .parse()
        .map_err(|_| invalid(name, "is not a single version: send the ETag from a read"))
}

pub(super) fn duration(name: &str, text: &str) -> Result<Duration, Problem> {
    kv_proto::duration::parse_ttl(text.trim()).map_err(|why| {
        // The parser's error may quote the input, which can be megabytes long.
        invalid(name, format!("is not a duration such as 500ms, 30s or 2h: {}", kv_view::text::shorten(&why, 160)))
    })
}

pub(super) fn millis(name: &str, text: &str) -> Result<u64, Problem> {
    Ok(u64::try_from(duration(name, text)?.as_millis()).unwrap_or(u64::MAX))
}

/// Parses a key's expiry. `at` is the prefix for field names in errors.
pub(super) fn expiry(
    at: &str,
    ttl: Option<String>,
    ttl_ms: Option<u64>,
    expires_ms: Option<u64>,
    lease: Option<String>,
    lease_ms: Option<u64>,
) -> Result<Option<Expiry>, Problem> {
    let ttl = ttl.map(|text| millis(&format!("{at}ttl"), &text)).transpose()?;
    for (name, given) in [("ttl", ttl), ("ttl_ms", ttl_ms), ("lease_ms", lease_ms)] {
        if given.is_some_and(|ms| !(1..=TTL_MS_MAX).contains(&ms)) {
            return Err(invalid(format!("{at}{name}"), "must be between 1ms and 100 years"));
        }
    }
    let lease =
        lease.map(|text| text.parse::<LeaseId>().map_err(|why| invalid(format!("{at}lease"), why))).transpose()?;
    let given = [
        ttl.map(When::AfterMs),
        ttl_ms.map(When::AfterMs),
        expires_ms.map(When::AtMs),
        lease.map(|id| When::LeaseId(id.0)),
        lease_ms.map(When::LeaseMs),
    ];
    let mut given = given.into_iter().flatten();
    match (given.next(), given.next()) {
        (when, None) => Ok(when.map(|when| Expiry { when: Some(when) })),
        _ => Err(invalid(format!("{at}ttl"), "set only one of ttl, ttl_ms, expires_ms and lease")),
    }
}

pub(super) fn consistency(text: Option<String>) -> Result<Option<ReadOptions>, Problem> {
    let Some(text) = text else { return Ok(None) };
    let (kind, max_staleness_ms, snapshot_timestamp) = match text.split_once(':') {
        None if text == "linearizable" => (Consistency::Linearizable, 0, 0),
        None if text == "lease" => (Consistency::Lease, 0, 0),
        None if text == "stale" => (Consistency::Stale, 0, 0),
        // Round up to 1 ms, because 0 means unbounded staleness in gRPC.
        Some(("stale", age)) => (Consistency::Stale, millis("consistency", age)?.max(1), 0),
        Some(("snapshot", at)) => (Consistency::Snapshot, 0, version("consistency", at)?),
        _ => {
            return Err(invalid(
                "consistency",
                "must be one of linearizable, lease, stale, stale:MAX_AGE, snapshot:VERSION",
            ));
        }
    };
    Ok(Some(ReadOptions { consistency: kind.into(), max_staleness_ms, snapshot_timestamp, tracks_absence: false }))
}
