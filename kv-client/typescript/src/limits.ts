// Request size limits. Nodes enforce the same limits, and kv-proto/src/limits.rs explains each.

export const KEY_BYTES_MAX = 4 << 10;
export const VALUE_BYTES_MAX = 1 << 20;
export const ETCD_VALUE_BYTES_MAX = 3 << 19;
export const BATCH_OPERATIONS_MAX = 4096;
export const BATCH_BYTES_MAX = 4 << 20;
export const PAGE_ENTRIES_MAX = 10_000;
export const PATTERN_BYTES_MAX = 256;
export const MESSAGE_BYTES_MAX = 8 << 20;
export const PIPELINE_CALLS_MAX = 4096;
export const SESSION_WINDOW_MAX = 1024;
export const SNAPSHOT_MS_MAX = 3_600_000;

/** Nodes allow 16,384. */
export const STREAM_WATCHES_MAX = 16_000;

/** Of one attempt, as a node is told. */
export const ATTEMPT_MS_MAX = 60_000;

/** Of a call with all of its attempts: well within the hour for which a shard remembers a session. */
export const TIMEOUT_MS_MAX = 1_800_000;
