//! The types of Redis, how each is measured, and how large its parts may be here.
//!
//! Not here: how they are stored (kv-values), which this tool does not link because of its Lua.

use bytes::Bytes;
use kv_proto::limits::VALUE_BYTES_MAX;
use kv_proto::redis_rows::TYPED;

use super::replies::{Words, words};

/// Of a member, of a field with its value, of an entry of a stream.
pub(super) const ELEMENT_BYTES_MAX: usize = VALUE_BYTES_MAX - 64;

/// A type.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Kind {
    /// As TYPE tells it.
    pub(super) name: &'static str,
    /// The command that tells its size.
    length: &'static str,
    /// What that counts: one, and several.
    pub(super) units: (&'static str, &'static str),
}

/// By the numbers that rows have for them.
static KINDS: [Kind; 6] = [
    Kind { name: "string", length: "STRLEN", units: ("byte", "bytes") },
    Kind { name: "hash", length: "HLEN", units: ("field", "fields") },
    Kind { name: "list", length: "LLEN", units: ("element", "elements") },
    Kind { name: "set", length: "SCARD", units: ("member", "members") },
    Kind { name: "zset", length: "ZCARD", units: ("member", "members") },
    Kind { name: "stream", length: "XLEN", units: ("entry", "entries") },
];

impl Kind {
    pub(super) fn named(name: &[u8]) -> Option<&'static Self> {
        KINDS.iter().find(|kind| kind.name.as_bytes() == name)
    }

    /// None of a row that is a string as it stands.
    pub(super) fn of_head(row: &[u8]) -> Option<&'static Self> {
        KINDS.get(usize::from(*row.strip_prefix(TYPED)?.first()?))
    }

    pub(super) fn is_string(&self) -> bool {
        self.name == "string"
    }

    /// Asks for the size of a key.
    pub(super) fn measure(&self, key: &Bytes) -> Words {
        words![self.length, key]
    }
}
