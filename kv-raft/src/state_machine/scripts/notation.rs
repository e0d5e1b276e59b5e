//! Formats and parses the timestamps, lifetimes and participants of the golden scripts.

use std::error::Error;

use bytes::Bytes;
use kv_proto::ids::ShardId;
use kv_proto::timestamp::Timestamp;

use crate::command::{LEASED, Lifetime, NO_OWNER};
use crate::transaction::encode_participants;

pub(super) fn stamp(timestamp: Timestamp) -> String {
    format!("{}.{}", timestamp.millis(), timestamp.0 & 0xffff)
}

/// Formats the timestamp of an entry in the expiry index.
pub(super) fn mark(expires: Timestamp) -> String {
    if expires == LEASED { "its lease".to_owned() } else { stamp(expires) }
}

pub(super) fn until(ends: Lifetime) -> String {
    match ends {
        Lifetime::Never => String::new(),
        Lifetime::At(at) => format!(" until {}", stamp(at)),
        Lifetime::Lease { until, owner: NO_OWNER } => format!(" unless renewed until {until}"),
        Lifetime::Lease { until, owner } => format!(" of user {owner} unless renewed until {until}"),
        Lifetime::With(lease) => format!(" as long as lease {lease}"),
    }
}

pub(super) fn parse_stamp(text: &str) -> Result<Timestamp, Box<dyn Error>> {
    let (millis, counter) = text.split_once('.').ok_or("a timestamp is MILLIS.COUNTER")?;
    Ok(Timestamp(Timestamp::from_millis(millis.parse()?).0 + counter.parse::<u64>()?))
}

pub(super) fn parse_participants(text: &str) -> Result<Bytes, Box<dyn Error>> {
    let shards: Result<Vec<_>, _> = text.split('/').map(|shard| shard.parse().map(ShardId)).collect();
    Ok(encode_participants(&shards?))
}
