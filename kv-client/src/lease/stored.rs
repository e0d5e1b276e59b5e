//! Decodes a lease from a scanned key. No I/O.

use std::time::Duration;

use kv_proto::ids::LeaseId;
use kv_proto::pb::v1::KeyValue;

use super::{LeaseInfo, read};

/// Returns the lease that an entry stores, or `None` for an ordinary key.
#[must_use]
pub fn lease(entry: &KeyValue) -> Option<LeaseInfo> {
    let (ttl, owner) = read(&entry.value);
    Some(LeaseInfo { id: LeaseId::of_key(&entry.key)?, owner, ttl, left: Duration::from_millis(entry.ttl_ms?) })
}
