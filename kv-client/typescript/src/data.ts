// The public types of arguments and results.
//
// Not here: validation and conversion to protobuf (arguments).

/** A key or a value: text, which is stored as UTF-8, or bytes, which are copied. */
export type Data = string | Uint8Array;

/** A key with its value. */
export interface Entry {
    readonly key: Buffer;
    /** Empty with `keysOnly`. */
    readonly value: Buffer;
    /** The commit timestamp of the key's last write. */
    readonly version: bigint;
}

/** The consistency level of a read. */
export type Read =
    /** Sees every write that was acknowledged before it began. The default. */
    | { readonly mode: "linearizable" }
    /** Linearizable while clock drift stays within its bound. Saves a quorum round trip if fast failover is off. */
    | { readonly mode: "lease" }
    /** Reads any replica that is at most `maxMs` out of date. 0 or undefined allows any staleness. */
    | { readonly mode: "stale"; readonly maxMs?: number | undefined }
    /** Reads as of a snapshot, or as of any version within the keyspace's retention. */
    | { readonly mode: "snapshot"; readonly at: bigint };

export interface CallOptions {
    /** The call's timeout, including retries. Overrides the client's. */
    readonly timeoutMs?: number | undefined;
    /** Aborts the call with an `AbortError`, whose outcome reports whether a write may still be applied. */
    readonly signal?: AbortSignal | undefined;
}

export interface ReadOptions extends CallOptions {
    readonly read?: Read | undefined;
}

/** Determines when a key expires. With neither field, the key never expires, even if it had a TTL before. */
export interface Lifetime {
    /** The key's TTL, counted from the write. */
    readonly ttlMs?: number | undefined;
    /** A lease, or its id, to attach the key to. The key is deleted soon after the lease ends. */
    readonly lease?: { readonly id: bigint } | bigint | undefined;
}

export interface PutOptions extends CallOptions, Lifetime {}

/** Selects the keys with `prefix`, or those in `[start, end)`. Defaults to all keys. */
export interface Bounds {
    readonly prefix?: Data | undefined;
    readonly start?: Data | undefined;
    readonly end?: Data | undefined;
}

export interface CountOptions extends Bounds, ReadOptions {
    /** Keeps only the keys that match a glob with `*`, `?`, `[a-z]`, `[^a]` and backslash escapes. */
    readonly pattern?: Data | undefined;
    /** Omits the internal rows of leases, locks, consumer groups and replication. An older node causes `REFUSED`. */
    readonly userKeysOnly?: boolean | undefined;
}

export interface ScanOptions extends CountOptions {
    /** The maximum total number of entries. */
    readonly limit?: number | undefined;
    /** The maximum number of entries per request: 1 to 10,000, by default 1,000. The timeout applies per page. */
    readonly pageSize?: number | undefined;
    readonly keysOnly?: boolean | undefined;
    /** Returns keys in descending order. Needs a range keyspace. */
    readonly reverse?: boolean | undefined;
}

/**
 * All pages of a listing must have the same bounds, `pattern`, `keysOnly`, `reverse` and `read`. The timeout covers the
 * whole page.
 */
export interface ScanPageOptions extends Omit<ScanOptions, "limit" | "pageSize"> {
    /** The number of entries of a full page: 1 to 10,000, by default 100. */
    readonly limit?: number | undefined;
    /** The `cursor` of the previous page, from any process. Undefined, null or empty for the first page. */
    readonly cursor?: string | null | undefined;
}

export interface ScanPage {
    /** Fewer than `limit` only on the last page, which may be empty. */
    readonly entries: Entry[];
    /** URL-safe text that continues the listing, or undefined after the last page. */
    readonly cursor: string | undefined;
}

/** `timeoutMs` applies to each step. */
export interface DeleteRangeOptions extends CallOptions {
    /** Counts the keys instead of deleting them. */
    readonly dryRun?: boolean | undefined;
}

/** A precondition of a write. */
export type Condition =
    | { readonly key: Data; readonly value: Data }
    | { readonly key: Data; readonly version: bigint }
    | { readonly key: Data; readonly exists: boolean };

/** A condition on a version in its JSON form, which is decimal text. */
export interface JsonCondition {
    readonly key: Data;
    readonly version: string;
}

export type Operation = ({ readonly put: Data; readonly value: Data } & Lifetime) | { readonly delete: Data };

/**
 * Adds to the counter `add` in a batch, without conflicting with other adds. If the conditions hold but the sum is below
 * `min` or above `max`, the whole batch throws an `OutOfBoundsError`. A missing key counts as 0, and only a new key gets
 * the lifetime. Integers beyond 2^53 must be bigints. Needs feature level 24.
 */
export interface Add extends Lifetime {
    readonly add: Data;
    readonly delta: number | bigint;
    readonly min?: number | bigint | undefined;
    readonly max?: number | bigint | undefined;
}

/**
 * Operations that are applied atomically if all conditions hold, and otherwise not at all. A `Batch<Operation>` has only
 * puts and deletes.
 */
export interface Batch<Write extends Operation | Add = Operation | Add> {
    readonly conditions?: readonly Condition[] | undefined;
    readonly operations: readonly Write[];
}

/** A batch whose conditions may have versions in their JSON form. */
export interface JsonBatch extends Omit<Batch, "conditions"> {
    readonly conditions?: readonly (Condition | JsonCondition)[] | undefined;
}

export interface Deleted {
    readonly version: bigint;
    /** Whether the key existed. */
    readonly deleted: boolean;
}

export interface RangeDeleted {
    /** The number of keys that were deleted, or counted in a dry run. */
    readonly deleted: number;
    /** Whether the deletion was one transaction. */
    readonly atomic: boolean;
    /** The version of the last commit, or 0 if nothing was committed. */
    readonly version: bigint;
}

/** A counter after an increment. */
export interface Incremented {
    readonly value: bigint;
    readonly version: bigint;
}

/** A failed condition is not an error: `applied` is false, and `current` is the key's current entry. */
export type CompareAndSetResult =
    | { readonly applied: true; readonly version: bigint }
    | { readonly applied: false; readonly current: Entry | undefined };

/** `failedCondition` is the index of the first failed condition, and `current` is the current entry of its key. */
export type BatchResult =
    | {
          readonly applied: true;
          readonly version: bigint;
          readonly deleted: number;
          /** If the batch has adds: the counter's value after each, in order. */
          readonly values?: readonly bigint[];
      }
    | { readonly applied: false; readonly failedCondition: number; readonly current: Entry | undefined };
