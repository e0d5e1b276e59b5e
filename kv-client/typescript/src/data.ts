// What goes in and comes out of requests: types only.
//
// Not here: how they are checked and made into messages (arguments).

/** A key or a value: text, which is stored as UTF-8, or bytes, which are copied. */
export type Data = string | Uint8Array;

/** A key with its value. */
export interface Entry {
    readonly key: Buffer;
    /** Empty where only keys were asked for. */
    readonly value: Buffer;
    /** The commit timestamp of the write that left it. */
    readonly version: bigint;
}

/** What a read promises. */
export type Read =
    /** Sees every write that was acknowledged before it began. The default. */
    | { readonly mode: "linearizable" }
    /** The same while clocks drift less than the documented bound; saves the round to a quorum. */
    | { readonly mode: "lease" }
    /** The state of any replica, at most `maxMs` old; without it or with 0 however old. */
    | { readonly mode: "stale"; readonly maxMs?: number | undefined }
    /** The state at a snapshot, or at any version that the keyspace keeps. */
    | { readonly mode: "snapshot"; readonly at: bigint };

export interface CallOptions {
    /** The time that the call gets, retries included, in place of the client's. */
    readonly timeoutMs?: number | undefined;
    /** Ends the waiting with an `AbortError`, whose outcome tells whether a write may be applied all the same. */
    readonly signal?: AbortSignal | undefined;
}

export interface ReadOptions extends CallOptions {
    readonly read?: Read | undefined;
}

/** When a key ceases to exist by itself. With neither it never does, also if it had an end before. */
export interface Lifetime {
    /** So long after the write. */
    readonly ttlMs?: number | undefined;
    /** Soon after this lease, or the one with this id, has ended. */
    readonly lease?: { readonly id: bigint } | bigint | undefined;
}

export interface PutOptions extends CallOptions, Lifetime {}

/** The keys that begin with `prefix`, or those from `start` on and before `end`; all if nothing is said. */
export interface Bounds {
    readonly prefix?: Data | undefined;
    readonly start?: Data | undefined;
    readonly end?: Data | undefined;
}

export interface ScanOptions extends Bounds, ReadOptions {
    /** Most entries in all. */
    readonly limit?: number | undefined;
    /** Most entries of one request: 1 to 10,000, by default 1,000. Each page gets the whole timeout. */
    readonly pageSize?: number | undefined;
    readonly keysOnly?: boolean | undefined;
}

/** What a key must be for a write to be applied. */
export type Condition =
    | { readonly key: Data; readonly value: Data }
    | { readonly key: Data; readonly version: bigint }
    | { readonly key: Data; readonly exists: boolean };

export type Operation = ({ readonly put: Data; readonly value: Data } & Lifetime) | { readonly delete: Data };

/** If all conditions hold, all operations are applied at one moment; otherwise none is. */
export interface Batch {
    readonly conditions?: readonly Condition[] | undefined;
    readonly operations: readonly Operation[];
}

export interface Deleted {
    readonly version: bigint;
    /** Whether there was such a key. */
    readonly deleted: boolean;
}

/** A refusal is an answer, not an error: `current` is the key as it is. */
export type CompareAndSetResult =
    | { readonly applied: true; readonly version: bigint }
    | { readonly applied: false; readonly current: Entry | undefined };

/** `failedCondition` is the index of the first that did not hold, and `current` its key as it is. */
export type BatchResult =
    | { readonly applied: true; readonly version: bigint; readonly deleted: number }
    | { readonly applied: false; readonly failedCondition: number; readonly current: Entry | undefined };
