//! Size and time limits, each with its rationale. Request limits are part of the API: raising one is compatible, and
//! lowering one is not. Page sizes may change freely, because clients continue from a cursor.

/// The lowest default size at which a shard is split automatically. A shard of this size can be copied to another node
/// within 30 seconds.
pub const SPLIT_BYTES: u64 = 2 << 30;

/// Longest key. A key is compared, hashed and indexed on each hop; longer names belong in the value.
pub const KEY_BYTES_MAX: usize = 4 << 10;

/// Longest value. Larger ones stall every other command that shares their log entry.
pub const VALUE_BYTES_MAX: usize = 1 << 20;

/// The maximum number of operations, keys or conditions in a batch. Bounds the time to apply it.
pub const BATCH_OPERATIONS_MAX: usize = 4096;

/// The maximum number of adds in a batch. The client's session stores every sum until the write is finished.
pub const BATCH_ADDS_MAX: usize = 64;

/// The maximum size of the keys and values in a batch. Leaves space for headers in a message.
pub const BATCH_BYTES_MAX: usize = 4 << 20;

/// The most keys that a range deletion removes in one transaction: a batch, less one condition for the range.
pub const DELETE_RANGE_KEYS_MAX: usize = BATCH_OPERATIONS_MAX - 1;

/// The maximum total size of those keys, which travel in the deletion's cursor.
pub const DELETE_RANGE_BYTES_MAX: usize = 1 << 20;

/// The maximum number of entries in a scan page.
pub const PAGE_ENTRIES_MAX: usize = 10_000;

/// A scan page ends once it reaches this size, so it may exceed it by one entry.
pub const PAGE_BYTES_MAX: usize = 2 << 20;

/// The default receive limit of gRPC libraries. They reject larger messages with RESOURCE_EXHAUSTED, which clients
/// would mistake for a node's retryable error.
pub const CLIENT_BYTES_MAX: usize = 4 << 20;

/// The maximum size of a response with values; well below [`CLIENT_BYTES_MAX`].
pub const ANSWER_BYTES_MAX: usize = 7 << 19;

/// An upper estimate for the tags, lengths and commit timestamp of one entry in a response.
pub const ENTRY_OVERHEAD_BYTES: usize = 32;

/// The maximum size of the keys and values that a batch read returns.
pub const BATCH_GET_BYTES_MAX: usize = ANSWER_BYTES_MAX - (BATCH_OPERATIONS_MAX + 1) * ENTRY_OVERHEAD_BYTES;

/// The largest gRPC message that nodes and kv-client send or accept: a full batch plus framing.
pub const MESSAGE_BYTES_MAX: usize = 8 << 20;

/// The maximum number of calls in a pipelined message.
pub const PIPELINE_CALLS_MAX: usize = 4096;

/// Longest time a request may wait, in milliseconds. Sessions outlive it by far, so a late retry still finds its
/// session.
pub const TIMEOUT_MS_MAX: u32 = 60_000;

/// The maximum span of one client id's sequences, from the lowest unfinished to the newest. A client that needs more
/// concurrent writes switches to a new id.
pub const SESSION_WINDOW_MAX: usize = 1024;

/// The replies that a shard stores per client id: a full window, plus the previous window until the shard learns that
/// it is finished. Beyond this, the oldest are evicted.
pub const SESSION_REPLIES_MAX: usize = 2048;

/// The replies that a shard stores for all clients together: about 10 MiB of memory.
pub const SHARD_REPLIES_MAX: usize = 262_144;

/// The client sessions that a shard stores: about 15 MiB of memory.
pub const SHARD_CLIENTS_MAX: usize = 32_768;

/// The maximum TTL in milliseconds: a century. A key that must live longer needs no TTL.
pub const TTL_MS_MAX: u64 = 100 * 366 * 24 * 3600 * 1000;

/// The latest expiry time in Unix milliseconds: the end of the year 9999.
pub const EXPIRES_MS_MAX: u64 = 253_402_300_799_999;

/// Longest value of a lease's key that a user may write without a grant on that key: it holds a duration and a label,
/// not data.
pub const LEASE_VALUE_BYTES_MAX: usize = 4 << 10;

/// The maximum length of a scan's glob pattern, which is matched against every key.
pub const PATTERN_BYTES_MAX: usize = 256;

/// The maximum number of shards that a transaction writes or has conditions on. Each adds cost and can delay the
/// commit.
pub const TRANSACTION_SHARDS_MAX: usize = 64;

/// The maximum number of parts of a staged transaction. Each part takes one sequence number of its session.
pub const STAGED_PARTS_MAX: usize = SESSION_WINDOW_MAX - 1;

/// The longest time for which one request can pin a snapshot, in milliseconds: one hour. All versions overwritten in
/// that time are retained.
pub const SNAPSHOT_MS_MAX: u64 = 3_600_000;

/// Longest keyspace name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;

/// Longest name of a user or a role, in bytes: the longest subject that OpenID Connect allows.
pub const USER_NAME_BYTES_MAX: usize = 255;

/// The maximum initial shard count of a keyspace.
pub const KEYSPACE_SHARDS_MAX: u32 = 1024;

/// A node receives a replica only if its free disk space is this multiple of the replica's size, because several
/// replicas may arrive at once and shards grow.
pub const REPLICAS_ROOM: u64 = 4;

/// Returns the free disk space at which a node leaves the state that it entered below `threshold`, such as refusing
/// writes. The extra eighth keeps the state from flapping.
#[must_use]
pub const fn disk_resume_level(threshold: u64) -> u64 {
    threshold.saturating_add(threshold / 8)
}

/// Returns the free disk space below which a node lags behind leaders that have space, and refuses writes that copy
/// values.
#[must_use]
pub const fn disk_critical_level(disk_free_min: u64) -> u64 {
    disk_free_min / 2
}

/// How often a request may be forwarded: once for a stale route, and once for a leader change.
pub const HOPS_MAX: u32 = 2;

const _: () = assert!(KEY_BYTES_MAX + VALUE_BYTES_MAX < BATCH_BYTES_MAX, "a batch holds at least one largest entry");
const _: () =
    assert!(2 * SESSION_WINDOW_MAX <= SESSION_REPLIES_MAX, "the reply to an unfinished write is never evicted");
const _: () = assert!(2 * SESSION_REPLIES_MAX <= SHARD_REPLIES_MAX, "one client cannot fill the reply table");
const _: () = assert!(BATCH_BYTES_MAX + (1 << 20) < MESSAGE_BYTES_MAX, "a message holds a largest batch");
const _: () = assert!(ANSWER_BYTES_MAX < CLIENT_BYTES_MAX);
const _: () = assert!(KEY_BYTES_MAX + VALUE_BYTES_MAX <= BATCH_GET_BYTES_MAX, "each entry can be read by itself");
const _: () = assert!(
    PAGE_BYTES_MAX + VALUE_BYTES_MAX + PAGE_ENTRIES_MAX * ENTRY_OVERHEAD_BYTES + 6 * KEY_BYTES_MAX <= ANSWER_BYTES_MAX,
    "a page may overshoot by one entry, and has a cursor and a range"
);
