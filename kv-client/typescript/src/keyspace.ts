// The public operations on a keyspace. Each method validates its arguments and delegates to a request module.
//
// Invariant: a method that returns a promise rejects instead of throwing.

import { randomBytes } from "node:crypto";
import {
    checkList,
    checkMs,
    checkOptions,
    toBytes,
    toCondition,
    toEntry,
    toExpiry,
    toInt64,
    toKey,
    toRead,
    toValue,
    toWrites,
} from "./arguments.js";
import type { Claim } from "./claims.js";
import {
    type ConsumerListing,
    type ConsumerState,
    deleteGroup,
    groupState,
    listGroups,
    resetGroup,
} from "./consumer/admin.js";
import { Consumer, type ConsumerOptions } from "./consumer/consumer.js";
import type { ResetConsumerOptions } from "./consumer/group.js";
import type {
    Batch,
    BatchResult,
    CallOptions,
    CompareAndSetResult,
    Condition,
    CountOptions,
    Data,
    Deleted,
    DeleteRangeOptions,
    Entry,
    Incremented,
    JsonBatch,
    JsonCondition,
    PutOptions,
    RangeDeleted,
    ReadOptions,
    ScanOptions,
    ScanPage,
    ScanPageOptions,
} from "./data.js";
import { Election } from "./election.js";
import { FIELDS } from "./fields.js";
import { withJson } from "./json.js";
import { toBinary } from "./keys.js";
import { Lease, type LeaseOptions } from "./lease.js";
import { KEY_BYTES_MAX, SNAPSHOT_MS_MAX } from "./limits.js";
import { type Lock, type LockOptions, Queue, type TryLockOptions } from "./lock.js";
import { deleteRange } from "./requests/delete-range.js";
import { get, getMany, type Reading } from "./requests/read.js";
import { count, Scan, scanPage } from "./requests/scan.js";
import { transact } from "./requests/transaction.js";
import type { Committed, Work } from "./requests/transaction-types.js";
import { Watch, type WatchOptions } from "./requests/watch.js";
import {
    batch,
    compareAndSet,
    expire,
    increment,
    put,
    releaseSnapshot,
    remove,
    takeSnapshot,
} from "./requests/write.js";
import type { Scope } from "./scope.js";
import type { Widened } from "./widened.js";

export interface SnapshotOptions extends CallOptions {
    /** How long the snapshot stays readable. The default is one minute and the maximum is one hour. */
    readonly keepMs?: number | undefined;
}

/** A consistent snapshot of all shards of a keyspace. Pass it as the `read` option of any read. */
export interface Snapshot {
    readonly mode: "snapshot";
    readonly at: bigint;
}

/** A snapshot that this client has taken. */
export interface PinnedSnapshot extends Snapshot {
    /** Lets the cluster delete the snapshot's old versions. Succeeds if it has already ended. Needs feature level 22. */
    release(options?: CallOptions): Promise<void>;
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

    /** Reads one page of a scan. Its cursor continues the scan in any process, also in a hash keyspace. */
    async scanPage(options: ScanPageOptions = {}): Promise<ScanPage> {
        checkOptions(options, FIELDS.scanPage);
        return await scanPage(this.#scope, options);
    }

    /** Counts the keys that `scan` would return, without fetching them. The timeout applies to each page. */
    async count(options: CountOptions = {}): Promise<number> {
        checkOptions(options, FIELDS.count);
        return await count(this.#scope, options);
    }

    /** Writes a key and returns its new version. */
    async put(key: Data, value: Data, options?: PutOptions): Promise<bigint> {
        checkOptions(options, FIELDS.put);
        const deadline = this.#scope.deadline(options);
        const operation = { key: toKey(key), value: toValue(value), expiry: toExpiry(options), etcd: undefined };
        return await put(this.#scope, operation, deadline);
    }

    /** Deletes a key, which need not exist. */
    async delete(key: Data, options?: CallOptions): Promise<Deleted> {
        checkOptions(options, FIELDS.call);
        return await remove(this.#scope, toKey(key), this.#scope.deadline(options));
    }

    /**
     * Deletes the keys in `[start, end)`. One bound may be empty, for none. A large range takes several transactions.
     * A failure after some keys were deleted is a `PartialDeleteError`. Leases, locks and consumer groups are kept.
     */
    async deleteRange(start: Data, end: Data, options?: DeleteRangeOptions): Promise<RangeDeleted> {
        // Unlike in a scan, an undefined bound is an error, so that a forgotten argument does not widen the range.
        const bounds = { start: toBytes("start", start, KEY_BYTES_MAX), end: toBytes("end", end, KEY_BYTES_MAX) };
        return await deleteRange(this.#scope, bounds, options);
    }

    /** Like `deleteRange`, for the keys with a prefix, which must not be empty. */
    async deletePrefix(prefix: Data, options?: DeleteRangeOptions): Promise<RangeDeleted> {
        return await deleteRange(this.#scope, { prefix }, options);
    }

    /** Like `deleteRange`, for every key of the keyspace. */
    async deleteAll(options?: DeleteRangeOptions): Promise<RangeDeleted> {
        return await deleteRange(this.#scope, "all", options);
    }

    /**
     * Adds to a signed 64-bit counter, which is stored in decimal. Concurrent increments do not conflict. A missing key
     * counts as 0, and only then does `ttlMs` or `lease` apply. Any other value or an overflow is `REFUSED`.
     */
    async increment(key: Data, delta: number | bigint = 1, options?: PutOptions): Promise<Incremented> {
        checkOptions(options, FIELDS.put);
        const change = { key: toKey(key), delta: toInt64("delta", delta), expiry: toExpiry(options) };
        return await increment(this.#scope, change, this.#scope.deadline(options));
    }

    /** Writes the condition's key if the condition holds. A null value deletes the key. */
    async compareAndSet<View extends string = "caller">(
        condition: Widened<Condition, Condition | JsonCondition, View>,
        value: Data | null,
        options?: PutOptions,
    ): Promise<CompareAndSetResult> {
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
    async batch<View extends string = "caller">(
        writes: Widened<Batch, JsonBatch, View>,
        options?: CallOptions,
    ): Promise<BatchResult> {
        checkOptions(options, FIELDS.call);
        return await batch(this.#scope, toWrites(writes), this.#scope.deadline(options));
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
    snapshot<Result extends PinnedSnapshot = PinnedSnapshot>(options?: SnapshotOptions): Promise<Result>;
    // Test stubs from before 0.1.1 return a snapshot without `release`. The repeated signature keeps them compiling:
    // TypeScript ignores type parameters when it compares a function with an overloaded method.
    snapshot<Result extends PinnedSnapshot = PinnedSnapshot>(options?: SnapshotOptions): Promise<Result>;
    async snapshot(options?: SnapshotOptions): Promise<PinnedSnapshot> {
        checkOptions(options, FIELDS.snapshot);
        const keepMs = checkMs("keepMs", options?.keepMs ?? 60_000, 1, SNAPSHOT_MS_MAX);
        const pinId = randomBytes(8).readBigUInt64BE() | 1n;
        const at = await takeSnapshot(this.#scope, keepMs, this.#scope.deadline(options), pinId);
        const release = async (given?: CallOptions): Promise<void> => {
            checkOptions(given, FIELDS.call);
            await releaseSnapshot(this.#scope, pinId, this.#scope.deadline(given));
        };
        // The method is not enumerable, so the snapshot remains a plain read option.
        return Object.defineProperty(withJson({ mode: "snapshot", at, release }), "release", { enumerable: false });
    }

    /**
     * Runs a function as a serializable transaction and returns its result. The function is retried on a conflict, so
     * it should have no side effects. The timeout covers all retries. If the function throws, nothing is written.
     */
    async transaction<T, View extends string = "caller">(work: Work<T, View>, options?: CallOptions): Promise<T> {
        return (await this.transactionWithVersion(work, options)).result;
    }

    /** Like `transaction`, but also returns the version of the written keys. */
    async transactionWithVersion<T, View extends string = "caller">(
        work: Work<T, View>,
        options?: CallOptions,
    ): Promise<Committed<T>> {
        checkOptions(options, FIELDS.call);
        return await transact(this.#scope, work as Work<T>, this.#scope.deadline(options));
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
        return await new Queue(this.#scope, name, options).lock(options);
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

    /** Returns a leader election, which is stored as the exclusive lock of the same name. */
    election(name: string): Election {
        return new Election(this.#scope, name);
    }

    /** Joins a consumer group, and creates the group if it does not exist. */
    async consumer(name: string, options: ConsumerOptions = {}): Promise<Consumer> {
        checkOptions(options, FIELDS.consumer);
        return await Consumer.join(this.#scope, name, options);
    }

    /** Lists the consumer groups by name. */
    async consumers(options: CallOptions = {}): Promise<ConsumerListing[]> {
        checkOptions(options, FIELDS.call);
        return await listGroups(this.#scope, options);
    }

    /** Returns a group's members and backlog, or undefined if it does not exist. */
    async consumerState(name: string, options: CallOptions = {}): Promise<ConsumerState | undefined> {
        checkOptions(options, FIELDS.call);
        return await groupState(this.#scope, name, options);
    }

    /** Moves a group to the current time, or to the position of a watch. Returns whether the group exists. */
    async resetConsumer(name: string, options: ResetConsumerOptions = {}): Promise<boolean> {
        checkOptions(options, FIELDS.resetConsumer);
        return await resetGroup(this.#scope, name, options);
    }

    /** Deletes a group, which must have no members. Returns whether it existed. */
    async deleteConsumer(name: string, options: CallOptions = {}): Promise<boolean> {
        checkOptions(options, FIELDS.call);
        return await deleteGroup(this.#scope, name, options);
    }

    #reading(options: ReadOptions | undefined): Reading {
        checkOptions(options, FIELDS.read);
        return { deadline: this.#scope.deadline(options), read: toRead(options?.read) };
    }
}
