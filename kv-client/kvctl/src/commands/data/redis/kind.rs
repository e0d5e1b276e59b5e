//! The Redis data types, the command that returns the length of each (`STRLEN`, `HLEN` and so on), and the cluster's
//! limit on element size.
//!
//! Not here: their storage format (kv-values, which kvctl does not link because it embeds Lua).

use bytes::Bytes;
use kv_proto::limits::VALUE_BYTES_MAX;
use kv_proto::redis_rows::TYPED;

use super::replies::{Words, words};

/// Maximum size of a member, a hash field with its value, or a stream entry.
pub(super) const ELEMENT_BYTES_MAX: usize = VALUE_BYTES_MAX - 64;

/// A Redis data type.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RedisType {
    /// The name that `TYPE` returns.
    pub(super) name: &'static str,
    /// The command that returns a key's size.
    length: &'static str,
    /// The unit of that size, in singular and plural.
    pub(super) units: (&'static str, &'static str),
}

/// All types, indexed by their tag in stored rows.
static KINDS: [RedisType; 6] = [
    RedisType { name: "string", length: "STRLEN", units: ("byte", "bytes") },
    RedisType { name: "hash", length: "HLEN", units: ("field", "fields") },
    RedisType { name: "list", length: "LLEN", units: ("element", "elements") },
    RedisType { name: "set", length: "SCARD", units: ("member", "members") },
    RedisType { name: "zset", length: "ZCARD", units: ("member", "members") },
    RedisType { name: "stream", length: "XLEN", units: ("entry", "entries") },
];

impl RedisType {
    pub(super) fn named(name: &[u8]) -> Option<&'static Self> {
        KINDS.iter().find(|kind| kind.name.as_bytes() == name)
    }

    /// Returns the type in a head row's tag, or `None` for an untagged string.
    pub(super) fn of_head(row: &[u8]) -> Option<&'static Self> {
        KINDS.get(usize::from(*row.strip_prefix(TYPED)?.first()?))
    }

    pub(super) fn is_string(&self) -> bool {
        self.name == "string"
    }

    /// Returns the command that fetches a key's size.
    pub(super) fn measure(&self, key: &Bytes) -> Words {
        words![self.length, key]
    }
}
