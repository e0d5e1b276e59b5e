//! The size limits of Redis values and jobs (commands, scripts or MULTI/EXEC transactions).
//! See `docs/redis/compatibility.md`.

use kv_proto::limits::{ENTRY_OVERHEAD_BYTES, VALUE_BYTES_MAX};

/// The longest string.
pub const STRING_BYTES_MAX: usize = 64 << 20;

/// The largest element of a collection together with its field, score or stream id.
pub const ENTRY_BYTES_MAX: usize = STRING_BYTES_MAX + (1 << 20);

/// The largest request, and the most that the requests of one transaction may add up to.
pub const REQUEST_BYTES_MAX: usize = 2 * STRING_BYTES_MAX;

/// A request above this size is large: it is charged to a separate class of memory, and is copied off the async threads.
pub const LARGE_REQUEST_BYTES: usize = 4 << 20;

/// A round that holds more memory than this, including its scripts, must reserve it from the node.
pub const LARGE_ROUND_BYTES: usize = 8 << 20;

/// The most keys that a job reads or changes, including missing ones.
pub const KEYS_ACCESSED_MAX: usize = 1 << 20;

/// The most keys that a job changes.
pub const KEYS_CHANGED_MAX: usize = 1 << 17;

/// The most absent keys that a transaction watches. A node keeps the versions of a few more than that, and a
/// transaction with too many would be aborted every time.
pub const WATCHED_ABSENT_KEYS_MAX: usize = 200_000;

/// The most data that a job reads, creates or returns. It is all in memory at once, at a few times this size.
pub const DATA_BYTES_MAX: usize = 256 << 20;

/// The most memory for the pages that a job loads to find or change single elements.
pub const LOOKUP_BYTES_MAX: usize = 1 << 30;

/// The most bytes of strings and pending stream entries that a job scans. This bounds the time of a transaction.
pub const SCANNED_BYTES_MAX: u64 = 8 << 30;

/// The longest row value that also fits in an encrypted keyspace.
pub(crate) const ROW_BYTES_MAX: usize = VALUE_BYTES_MAX - ENTRY_OVERHEAD_BYTES;
