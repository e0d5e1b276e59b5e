//! Basic types of the client API: keys and values, entries, TTLs and read consistency levels.
//!
//! Not here: the encoding of keys (`kv_proto::keys`).

use std::time::Duration;

use bytes::Bytes;
use kv_proto::pb::v1 as pb;
use kv_proto::timestamp::Timestamp;

/// A key or a value: made from text, slices, vectors, arrays or [`Bytes`]; the owned ones are not copied.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Data(pub(crate) Bytes);

macro_rules! data_from {
    ($($source:ty => |$value:ident| $bytes:expr),+ $(,)?) => {
        $(impl From<$source> for Data {
            fn from($value: $source) -> Self {
                Self($bytes)
            }
        })+
    };
}

data_from! {
    Bytes => |value| value,
    &Bytes => |value| value.clone(),
    Vec<u8> => |value| Bytes::from(value),
    &Vec<u8> => |value| Bytes::copy_from_slice(value),
    String => |value| Bytes::from(value),
    &String => |value| Bytes::copy_from_slice(value.as_bytes()),
    &str => |value| Bytes::copy_from_slice(value.as_bytes()),
    &[u8] => |value| Bytes::copy_from_slice(value),
}

impl<const N: usize> From<&[u8; N]> for Data {
    fn from(value: &[u8; N]) -> Self {
        Self(Bytes::copy_from_slice(value))
    }
}

impl<const N: usize> From<[u8; N]> for Data {
    fn from(value: [u8; N]) -> Self {
        Self(Bytes::copy_from_slice(&value))
    }
}

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The value; empty in a scan of keys only.
    pub value: Bytes,
    /// The commit timestamp of the last write. Pass it to `expect_version` for a compare-and-set.
    pub version: Timestamp,
}

impl From<pb::KeyValue> for Entry {
    fn from(entry: pb::KeyValue) -> Self {
        Self { key: entry.key, value: entry.value, version: Timestamp(entry.commit_timestamp) }
    }
}

/// The remaining lifetime of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeToLive {
    /// The key has no TTL.
    Forever,
    /// The key expires after this time.
    Left(Duration),
}

impl TimeToLive {
    /// Splits a wire entry into the entry and its TTL.
    pub(crate) fn beside(read: pb::KeyValue) -> (Entry, Self) {
        let ttl = read.ttl_ms.map_or(Self::Forever, |ms| Self::Left(Duration::from_millis(ms)));
        (read.into(), ttl)
    }
}

/// The consistency level of a read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Consistency {
    /// Sees every write acknowledged before the read began. Does not depend on clocks.
    #[default]
    Linearizable,
    /// Linearizable while clock drift stays within the documented bound. Uses the leader's lease to avoid a quorum
    /// round trip, unless the keyspace has fast failover, which is the default.
    Lease,
    /// Reads from any replica. With a bound, sees every write acknowledged at least that long before the read began.
    Stale {
        /// The maximum staleness; zero for no bound.
        max: Duration,
    },
    /// The state at a commit timestamp; needs a keyspace with retention.
    Snapshot {
        /// The timestamp to read at.
        at: Timestamp,
    },
}

impl Consistency {
    /// Whether any replica may answer.
    pub(crate) fn any_replica(self) -> bool {
        match self {
            Self::Stale { .. } | Self::Snapshot { .. } => true,
            Self::Linearizable | Self::Lease => false,
        }
    }

    pub(crate) fn to_pb(self) -> pb::ReadOptions {
        let options = |consistency: pb::Consistency| pb::ReadOptions {
            consistency: consistency.into(),
            ..pb::ReadOptions::default()
        };
        match self {
            Self::Linearizable => options(pb::Consistency::Linearizable),
            Self::Lease => options(pb::Consistency::Lease),
            Self::Stale { max } => {
                // Round up, because 0 means no bound.
                let max_staleness_ms = u64::try_from(max.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
                pb::ReadOptions { max_staleness_ms, ..options(pb::Consistency::Stale) }
            }
            Self::Snapshot { at } => pb::ReadOptions { snapshot_timestamp: at.0, ..options(pb::Consistency::Snapshot) },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_staleness_bound_is_rounded_up_since_zero_means_unbounded() {
        let milliseconds = |max| Consistency::Stale { max }.to_pb().max_staleness_ms;
        assert_eq!(milliseconds(Duration::ZERO), 0);
        assert_eq!(milliseconds(Duration::from_nanos(1)), 1);
        assert_eq!(milliseconds(Duration::from_micros(2500)), 3);
    }
}
