// The public operations on a keyspace. Each method validates its arguments and delegates to a request module.
//
// Invariant: a method that returns a promise rejects instead of throwing.

import {
    checkList,
    checkMs,
    checkObject,
    checkOptions,
    toCondition,
    toEntry,
    toExpiry,
    toKey,
    toOperation,
    toRead,
    toValue,
} from "./arguments.js";
import type { Claim } from "./claims.js";
import type {
    Batch,
    BatchResult,
    CallOptions,
    CompareAndSetResult,
    Condition,
    Data,
    Deleted,
    Entry,
    PutOptions,
    ReadOptions,
    ScanOptions,
} from "./data.js";
import { FIELDS } from "./fields.js";
import { toBinary } from "./keys.js";
import { Lease, type LeaseOptions } from "./lease.js";
import { SNAPSHOT_MS_MAX } from "./limits.js";
import { type Lock, type LockOptions, Queue, type TryLockOptions } from "./lock.js";
import { get, getMany, type Reading } from "./requests/read.js";
import { Scan } from "./requests/scan.js";
import { type Committed, type TransactionFunction, transact } from "./requests/transaction.js";
import { Watch, type WatchOptions } from "./requests/watch.js";
import { batch, compareAndSet, expire, put, remove, takeSnapshot } from "./requests/write.js";
import type { Scope } from "./scope.js";

export interface SnapshotOptions extends CallOptions {
    /** How long the snapshot stays readable. The default is one minute and the maximum is one hour. */
    readonly keepMs?: number | undefined;
}

/** A consistent snapshot of all shards of a keyspace. Pass it as the `read` option of any read. */
export interface Snapshot {
    readonly mode: "snapshot";
    readonly at: bigint;
}

/** A named set of keys. A write is never applied twice, however often it is retried. */
export class Keyspace {
    readonly name: string;
    readonly #scope: Scope;

    /** @internal */
    constructor(scope: Scope) {
        this.name = scope.name;
        this.#scope = scope;
    }

    /** Reads a key; undefined if it does not exist. */
    async get(key: Data, options?: ReadOptions): Promise<Entry | undefined> {
        const found = await get(this.#scope, toKey(key), this.#reading(options));
        return found && toEntry(found);
    }

    /** Reads keys from any shards, in request order. Read at a snapshot for a consistent view across shards. */
    async getMany(keys: readonly Data[], options?: ReadOptions): Promise<(Entry | undefined)[]> {
        const asked = checkList("keys", keys).map((key, index) => toKey(key, `keys[${index}]`));
        const { found } = await getMany(this.#scope, asked, this.#reading(options));
        return asked.map((key) => found.get(toBinary(key))).map((entry) => entry && toEntry(entry));
    }

    /**
     * Scans a range. A range keyspace returns keys in order. A hash keyspace orders them by slot, and by key within a
     * slot.
     */
    scan(options: ScanOptions = {}): Scan {
        checkOptions(options, FIELDS.scan);
        return new Scan(this.#scope, options);
    }

    /** Writes a key and returns its new version. */
    async put(key: Data, value: Data, options?: PutOptions): Promise<bigint> {
        checkOptions(options, FIELDS.put);
        const deadline = this.#scope.deadline(options);
        return await put(this.#scope, { key: toKey(key), value: toValue(value), expiry: toExpiry(options) }, deadline);
    }

    /** Deletes a key, which need not exist. */
    async delete(key: Data, options?: CallOptions): Promise<Deleted> {
        checkOptions(options, FIELDS.call);
        return await remove(this.#scope, toKey(key), this.#scope.deadline(options));
    }

    /** Writes the condition's key if the condition holds. A null value deletes the key. */
    async compareAndSet(condition: Condition, value: Data | null, options?: PutOptions): Promise<CompareAndSetResult> {
        checkOptions(options, FIELDS.put);
        const deadline = this.#scope.deadline(options);
        const [newValue, expiry] = value === null ? [] : [toValue(value), toExpiry(options)];
        return await compareAndSet(
            this.#scope,
            { condition: toCondition(condition, "condition"), newValue, expiry },
            deadline,
        );
    }

    /** Applies all operations atomically if all conditions hold. Keys may span shards, but one shard is cheapest. */
    async batch(writes: Batch, options?: CallOptions): Promise<BatchResult> {
        checkOptions(options, FIELDS.call);
        const { conditions = [], operations } = checkObject("batch", writes, FIELDS.batch);
        const checked = {
            conditions: checkList("conditions", conditions).map((item, index) =>
                toCondition(item, `conditions[${index}]`),
            ),
            operations: checkList("operations", operations).map((item, index) =>
                toOperation(item, `operations[${index}]`),
            ),
        };
        return await batch(this.#scope, checked, this.#scope.deadline(options));
    }

    /** Sets a key's TTL, or removes it with `Infinity`. Returns whether the key exists. */
    async expire(key: Data, ttlMs: number, options?: CallOptions): Promise<boolean> {
        checkOptions(options, FIELDS.call);
        const expiry = ttlMs === Number.POSITIVE_INFINITY ? undefined : toExpiry({ ttlMs: checkMs("ttlMs", ttlMs) });
        return await expire(this.#scope, toKey(key), expiry, this.#scope.deadline(options));
    }

    /** Returns a key's remaining TTL in milliseconds, `Infinity` if it has none, or undefined for a missing key. */
    async timeToLive(key: Data, options?: ReadOptions): Promise<number | undefined> {
        const found = await get(this.#scope, toKey(key), this.#reading(options));
        return found && Number(found.ttlMs ?? Number.POSITIVE_INFINITY);
    }

    /** Takes a snapshot, which blocks writes for about the duration of two commits. */
    async snapshot(options?: SnapshotOptions): Promise<Snapshot> {
        checkOptions(options, FIELDS.snapshot);
        const keepMs = checkMs("keepMs", options?.keepMs ?? 60_000, 1, SNAPSHOT_MS_MAX);
        return { mode: "snapshot", at: await takeSnapshot(this.#scope, keepMs, this.#scope.deadline(options)) };
    }

    /**
     * Runs a function as a serializable transaction and returns its result. The function is retried on a conflict, so
     * it should have no side effects. The timeout covers all retries. If the function throws, nothing is written.
     */
    async transaction<T>(work: TransactionFunction<T>, options?: CallOptions): Promise<T> {
        return (await this.transactionWithVersion(work, options)).result;
    }

    /** Like `transaction`, but also returns the version of the written keys. */
    async transactionWithVersion<T>(work: TransactionFunction<T>, options?: CallOptions): Promise<Committed<T>> {
        checkOptions(options, FIELDS.call);
        return await transact(this.#scope, work, this.#scope.deadline(options));
    }

    /** Starts a watch, which delivers every change made after the promise resolves. */
    async watch(options: WatchOptions = {}): Promise<Watch> {
        checkOptions(options, FIELDS.watch);
        return await Watch.start(this.#scope, options);
    }

    /** Grants a lease that expires if it is not renewed within `ttlMs`, which is at least one second. */
    async lease(ttlMs: number, options: LeaseOptions = {}): Promise<Lease> {
        checkOptions(options, FIELDS.lease);
        return await Lease.grant(this.#scope, ttlMs, options);
    }

    /** Acquires a lock, waiting indefinitely. */
    async lock(name: string, options: LockOptions = {}): Promise<Lock> {
        checkOptions(options, FIELDS.lock);
        const lock = await new Queue(this.#scope, name, options).acquire(options, Number.POSITIVE_INFINITY);
        // A wait without end is never over.
        return lock as Lock;
    }

    /** Acquires a lock, or returns undefined if it is not granted within `waitMs`. */
    async tryLock(name: string, options: TryLockOptions = {}): Promise<Lock | undefined> {
        checkOptions(options, FIELDS.tryLock);
        return await new Queue(this.#scope, name, options).acquire(options, checkMs("waitMs", options.waitMs ?? 0, 0));
    }

    /** Returns the holders and waiters of a lock in queue order. */
    async claims(name: string, options: CallOptions = {}): Promise<Claim[]> {
        checkOptions(options, FIELDS.call);
        return await new Queue(this.#scope, name, options).claims();
    }

    #reading(options: ReadOptions | undefined): Reading {
        checkOptions(options, FIELDS.read);
        return { deadline: this.#scope.deadline(options), read: toRead(options?.read) };
    }
}
