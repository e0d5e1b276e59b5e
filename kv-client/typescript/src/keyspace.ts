// All that can be asked of a keyspace. Each method checks its arguments and hands them to its request.
//
// Invariant: a method that gives a promise never throws, but rejects.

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
    /** How long it can be read: a minute unless set, an hour at most. */
    readonly keepMs?: number | undefined;
}

/** A keyspace as it was at one moment, in all of its shards: give it to any read as its option `read`. */
export interface Snapshot {
    readonly mode: "snapshot";
    readonly at: bigint;
}

/** A named set of keys. Every write is applied once, however often it has to be sent. */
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

    /** Reads keys of any shards, in the order asked. Different shards are read at different moments, unless at a snapshot. */
    async getMany(keys: readonly Data[], options?: ReadOptions): Promise<(Entry | undefined)[]> {
        const asked = checkList("keys", keys).map((key, index) => toKey(key, `keys[${index}]`));
        const { found } = await getMany(this.#scope, asked, this.#reading(options));
        return asked.map((key) => found.get(toBinary(key))).map((entry) => entry && toEntry(entry));
    }

    /** Reads a range: in a range keyspace by key, in a hash keyspace by slot, and in order among keys of one hash tag. */
    scan(options: ScanOptions = {}): Scan {
        checkOptions(options, FIELDS.scan);
        return new Scan(this.#scope, options);
    }

    /** Writes a key, and gives its new version. */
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

    /** Writes the key of the condition if that holds; a value of null deletes it. */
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

    /** Applies all operations at one moment if all conditions hold. Keys may lie in any shards; within one it costs least. */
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

    /** Has a key cease to exist after this time, or never if it is `Infinity`. Tells whether there is such a key. */
    async expire(key: Data, ttlMs: number, options?: CallOptions): Promise<boolean> {
        checkOptions(options, FIELDS.call);
        const expiry = ttlMs === Number.POSITIVE_INFINITY ? undefined : toExpiry({ ttlMs: checkMs("ttlMs", ttlMs) });
        return await expire(this.#scope, toKey(key), expiry, this.#scope.deadline(options));
    }

    /** For how many milliseconds a key still exists: `Infinity` if no time ends it, undefined if there is no such key. */
    async timeToLive(key: Data, options?: ReadOptions): Promise<number | undefined> {
        const found = await get(this.#scope, toKey(key), this.#reading(options));
        return found && Number(found.ttlMs ?? Number.POSITIVE_INFINITY);
    }

    /** Takes a snapshot. Writes wait for it for about two commits. */
    async snapshot(options?: SnapshotOptions): Promise<Snapshot> {
        checkOptions(options, FIELDS.snapshot);
        const keepMs = checkMs("keepMs", options?.keepMs ?? 60_000, 1, SNAPSHOT_MS_MAX);
        return { mode: "snapshot", at: await takeSnapshot(this.#scope, keepMs, this.#scope.deadline(options)) };
    }

    /**
     * Runs a function whose reads and writes take effect together, and gives what it returns. It runs again if others have
     * changed what it read, so it should only read, write and compute. If it throws, nothing is written. The timeout is
     * for all runs together.
     */
    async transaction<T>(work: TransactionFunction<T>, options?: CallOptions): Promise<T> {
        return (await this.transactionWithVersion(work, options)).result;
    }

    /** The same, and tells the version of what was written. */
    async transactionWithVersion<T>(work: TransactionFunction<T>, options?: CallOptions): Promise<Committed<T>> {
        checkOptions(options, FIELDS.call);
        return await transact(this.#scope, work, this.#scope.deadline(options));
    }

    /** Starts a watch. Once it is there, whatever is written will be told. */
    async watch(options: WatchOptions = {}): Promise<Watch> {
        checkOptions(options, FIELDS.watch);
        return await Watch.start(this.#scope, options);
    }

    /** Begins a lease that ends once the cluster has not heard of this process for `ttlMs`, a second at least. */
    async lease(ttlMs: number, options: LeaseOptions = {}): Promise<Lease> {
        checkOptions(options, FIELDS.lease);
        return await Lease.grant(this.#scope, ttlMs, options);
    }

    /** Waits for a lock for as long as it takes. */
    async lock(name: string, options: LockOptions = {}): Promise<Lock> {
        checkOptions(options, FIELDS.lock);
        const lock = await new Queue(this.#scope, name, options).acquire(options, Number.POSITIVE_INFINITY);
        // A wait without end is never over.
        return lock as Lock;
    }

    /** Takes a lock if it is free, or becomes so within `waitMs`; otherwise undefined. */
    async tryLock(name: string, options: TryLockOptions = {}): Promise<Lock | undefined> {
        checkOptions(options, FIELDS.tryLock);
        return await new Queue(this.#scope, name, options).acquire(options, checkMs("waitMs", options.waitMs ?? 0, 0));
    }

    /** Who holds a lock and who waits for it, the first first. */
    async claims(name: string, options: CallOptions = {}): Promise<Claim[]> {
        checkOptions(options, FIELDS.call);
        return await new Queue(this.#scope, name, options).claims();
    }

    #reading(options: ReadOptions | undefined): Reading {
        checkOptions(options, FIELDS.read);
        return { deadline: this.#scope.deadline(options), read: toRead(options?.read) };
    }
}
