//! The Redis data types, the command that returns the length of each (`STRLEN`, `HLEN` and so on), and the cluster's
//! limits on their sizes.
//!
//! Not here: their storage format (kv-values, which kvctl does not link because it embeds Lua).

use bytes::Bytes;
use kv_proto::redis_rows::{TYPED, collection_type};

use super::replies::{Words, words};

/// Maximum size of a string, a member, a field name or a field's value.
pub(crate) const STRING_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a hash field with its value, or of a stream entry. The cluster adds a few bytes of its own.
const ELEMENT_BYTES_MAX: usize = STRING_BYTES_MAX + (1 << 20) - 64;

/// Returns the size of an element that consists of these strings, if the cluster cannot store it.
pub(crate) fn oversized<'a>(parts: impl IntoIterator<Item = &'a Bytes>) -> Option<usize> {
    let (total, longest) =
        parts.into_iter().fold((0, 0), |(total, longest), part| (total + part.len(), part.len().max(longest)));
    (total > ELEMENT_BYTES_MAX || longest > STRING_BYTES_MAX).then_some(total)
}

/// A Redis data type.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RedisType {
    /// The name that `TYPE` returns.
    pub(crate) name: &'static str,
    /// The command that returns a key's size.
    length: &'static str,
    /// The unit of that size, in singular and plural.
    pub(crate) units: (&'static str, &'static str),
}

static KINDS: [RedisType; 6] = [
    RedisType { name: "string", length: "STRLEN", units: ("byte", "bytes") },
    RedisType { name: "hash", length: "HLEN", units: ("field", "fields") },
    RedisType { name: "list", length: "LLEN", units: ("element", "elements") },
    RedisType { name: "set", length: "SCARD", units: ("member", "members") },
    RedisType { name: "zset", length: "ZCARD", units: ("member", "members") },
    RedisType { name: "stream", length: "XLEN", units: ("entry", "entries") },
];

impl RedisType {
    pub(crate) fn named(name: &[u8]) -> Option<&'static Self> {
        KINDS.iter().find(|kind| kind.name.as_bytes() == name)
    }

    /// Returns the type in a head row's tag, or `None` for an untagged string.
    pub(crate) fn of_head(row: &[u8]) -> Option<&'static Self> {
        let is_escaped_string = row.strip_prefix(TYPED)?.starts_with(&[0]);
        Self::named(collection_type(row).or(is_escaped_string.then_some("string"))?.as_bytes())
    }

    pub(crate) fn is_string(&self) -> bool {
        self.name == "string"
    }

    /// Returns the command that fetches a key's size.
    pub(crate) fn measure(&self, key: &Bytes) -> Words {
        words![self.length, key]
    }
}
