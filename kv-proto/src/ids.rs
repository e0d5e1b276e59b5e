//! Newtypes for the ids of shards, nodes, leases and other entities, so that the compiler catches mix-ups.
//!
//! Not here: id allocation (kv-node, catalog).

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

macro_rules! id {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, bincode::Encode, bincode::Decode)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl From<$inner> for $name {
            fn from(value: $inner) -> Self {
                Self(value)
            }
        }
    };
}

id!(
    /// A range of encoded keys and the Raft group that owns it. Never reused; 0 is no shard.
    ShardId(u64)
);
id!(
    /// One kv-node process and its data directory. Never reused; 0 is no node.
    NodeId(u64)
);
id!(
    /// One copy of a shard: unique within the shard and never reused, and the member id in its Raft group. A node that
    /// loses a replica and gains one again gets a new id, so a message to an earlier incarnation never reaches it.
    ReplicaId(u64)
);
id!(
    /// A named set of keys. Never reused.
    KeyspaceId(u32)
);
id!(
    /// Version of a shard descriptor; any change of range or replicas bumps it. 0 means "not checked".
    Epoch(u64)
);
id!(
    /// The key prefix under which a replica's rows are stored. Unique within a node's data directory and never reused
    /// there.
    ExtentId(u64)
);
id!(
    /// A replica's journal, which holds its client sessions and its record of key changes. Allocated like an
    /// [`ExtentId`]. The two differ after a split, because both halves share an extent but not a journal.
    JournalId(u64)
);
id!(
    /// A client across its connections and retries: 128 random bits.
    ClientId(u128)
);
id!(
    /// Number of a client's write; starts at 1, never reused by that client.
    Sequence(u64)
);

/// A lease, which keeps its attached keys alive while its holder renews it. The holder chooses the id at random; 0
/// means no lease. Displayed as 16 hexadecimal digits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, bincode::Encode, bincode::Decode)]
pub struct LeaseId(pub u64);

/// The shard that holds the catalog.
pub const SYSTEM_SHARD: ShardId = ShardId(1);
/// The key prefix of leases.
pub const LEASE_PREFIX: &str = "lease:";
/// The key prefix of locks. The lock's name follows.
pub const LOCK_PREFIX: &str = "lock:{";
/// The key prefix of consumer groups. The group's name follows.
pub const CONSUMER_PREFIX: &str = "consumer:{";

/// The end of the key of a consumer group's first position. Applications are far likelier to use the key of its definition.
pub const FIRST_PART_SUFFIX: &str = "}:part:0";
/// The hexadecimal digits of a lease's id.
const LEASE_DIGITS: usize = 16;
/// The keyspace of the catalog: a range keyspace named "system", not writable through `kv.v1`.
pub const SYSTEM_KEYSPACE: KeyspaceId = KeyspaceId(1);

impl LeaseId {
    /// Returns the key that represents the lease, in the same keyspace as its attached keys. It exists while the lease
    /// is alive.
    #[must_use]
    pub fn key(self) -> Bytes {
        format!("{LEASE_PREFIX}{self}").into()
    }

    /// The inverse of [`LeaseId::key`].
    #[must_use]
    pub fn of_key(key: &[u8]) -> Option<Self> {
        let digits = std::str::from_utf8(key.strip_prefix(LEASE_PREFIX.as_bytes())?).ok()?;
        let is_digit = |digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
        let is_canonical = digits.len() == LEASE_DIGITS && digits.bytes().all(is_digit);
        is_canonical.then(|| digits.parse().ok())?
    }

    /// Returns the lease whose key these bytes end with, as its encoded key does in every keyspace.
    #[must_use]
    pub fn of_key_suffix(encoded: &[u8]) -> Option<Self> {
        Self::of_key(encoded.get(encoded.len().checked_sub(LEASE_PREFIX.len() + LEASE_DIGITS)?..)?)
    }
}

impl fmt::Display for LeaseId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl FromStr for LeaseId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let id = u64::from_str_radix(text.trim(), 16).ok().filter(|id| *id != 0);
        id.map(Self).ok_or_else(|| "a lease id must be a nonzero number of up to 16 hexadecimal digits".to_owned())
    }
}

impl ClientId {
    /// Decodes 16 big-endian bytes. Returns `None` for any other length.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(|bytes| Self(u128::from_be_bytes(bytes)))
    }

    /// Encodes the id as 16 big-endian bytes.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 16] {
        self.0.to_be_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_canonical_key_of_a_lease_yields_its_id() {
        let lease = LeaseId(0xa7);
        assert_eq!(lease.key(), "lease:00000000000000a7");
        assert_eq!(LeaseId::of_key(&lease.key()), Some(lease));
        assert_eq!(LeaseId::of_key_suffix(&[&[0, 0, 0, 2], &lease.key()[..]].concat()), Some(lease));
        assert_eq!(LeaseId::of_key_suffix(b"lease:a7"), None);
        for other in ["lease:a7", "lease:00000000000000A7", "lease:+0000000000000a7", "lease:", "lock:00000000000000a7"]
        {
            assert_eq!(LeaseId::of_key(other.as_bytes()), None, "{other}");
        }
    }
}
