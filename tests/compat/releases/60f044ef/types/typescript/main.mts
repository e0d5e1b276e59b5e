// Reads and assigns the public types that 0.1.1 (60f044ef) added or changed. It is compiled, and never run.
//
// Each declaration is the release's own. A class is reduced to its public members, which a test stub has too.

import * as kv from "kv-client";

interface Add extends kv.Lifetime {
    readonly add: kv.Data;
    readonly delta: number | bigint;
    readonly min?: number | bigint | undefined;
    readonly max?: number | bigint | undefined;
}
(today: kv.Add): Add => today;
(released: Add): kv.Add => released;
(today: kv.Add, field: keyof Add) => today[field];

interface Batch {
    readonly conditions?: readonly kv.Condition[] | undefined;
    readonly operations: readonly (kv.Operation | kv.Add)[];
}
(today: kv.Batch): Batch => today;
(released: Batch): kv.Batch => released;
(today: kv.Batch, field: keyof Batch) => today[field];

type BatchResult = {
    readonly applied: true;
    readonly version: bigint;
    readonly deleted: number;
    readonly values?: readonly bigint[];
} | {
    readonly applied: false;
    readonly failedCondition: number;
    readonly current: kv.Entry | undefined;
};
(today: kv.BatchResult): BatchResult => today;
(released: BatchResult): kv.BatchResult => released;

interface CreateKeyspaceOptions extends kv.CallOptions {
    readonly kind?: kv.KeyspaceKind | undefined;
    readonly shards?: number | undefined;
    readonly splitKeys?: readonly kv.Data[] | undefined;
    readonly replicas?: number | undefined;
    readonly retentionMs?: number | undefined;
    readonly withoutFastFailover?: boolean | undefined;
    readonly ifNotExists?: boolean | undefined;
}
(today: kv.CreateKeyspaceOptions): CreateKeyspaceOptions => today;
(released: CreateKeyspaceOptions): kv.CreateKeyspaceOptions => released;
(today: kv.CreateKeyspaceOptions, field: keyof CreateKeyspaceOptions) => today[field];

interface Keyspace {
    readonly name: string;
    get(key: kv.Data, options?: kv.ReadOptions): Promise<kv.Entry | undefined>;
    getMany(keys: readonly kv.Data[], options?: kv.ReadOptions): Promise<(kv.Entry | undefined)[]>;
    scan(options?: kv.ScanOptions): kv.Scan;
    count(options?: kv.CountOptions): Promise<number>;
    put(key: kv.Data, value: kv.Data, options?: kv.PutOptions): Promise<bigint>;
    delete(key: kv.Data, options?: kv.CallOptions): Promise<kv.Deleted>;
    deleteRange(start: kv.Data, end: kv.Data, options?: kv.DeleteRangeOptions): Promise<kv.RangeDeleted>;
    deletePrefix(prefix: kv.Data, options?: kv.DeleteRangeOptions): Promise<kv.RangeDeleted>;
    deleteAll(options?: kv.DeleteRangeOptions): Promise<kv.RangeDeleted>;
    increment(key: kv.Data, delta?: number | bigint, options?: kv.PutOptions): Promise<kv.Incremented>;
    compareAndSet(condition: kv.Condition, value: kv.Data | null, options?: kv.PutOptions): Promise<kv.CompareAndSetResult>;
    batch(writes: kv.Batch, options?: kv.CallOptions): Promise<kv.BatchResult>;
    expire(key: kv.Data, ttlMs: number, options?: kv.CallOptions): Promise<boolean>;
    timeToLive(key: kv.Data, options?: kv.ReadOptions): Promise<number | undefined>;
    snapshot(options?: kv.SnapshotOptions): Promise<kv.PinnedSnapshot>;
    transaction<T>(work: kv.TransactionFunction<T>, options?: kv.CallOptions): Promise<T>;
    transactionWithVersion<T>(work: kv.TransactionFunction<T>, options?: kv.CallOptions): Promise<kv.Committed<T>>;
    watch(options?: kv.WatchOptions): Promise<kv.Watch>;
    lease(ttlMs: number, options?: kv.LeaseOptions): Promise<kv.Lease>;
    lock(name: string, options?: kv.LockOptions): Promise<kv.Lock>;
    tryLock(name: string, options?: kv.TryLockOptions): Promise<kv.Lock | undefined>;
    claims(name: string, options?: kv.CallOptions): Promise<kv.Claim[]>;
    election(name: string): kv.Election;
    consumer(name: string, options?: kv.ConsumerOptions): Promise<kv.Consumer>;
    consumers(options?: kv.CallOptions): Promise<kv.ConsumerListing[]>;
    consumerState(name: string, options?: kv.CallOptions): Promise<kv.ConsumerState | undefined>;
    resetConsumer(name: string, options?: kv.ResetConsumerOptions): Promise<boolean>;
    deleteConsumer(name: string, options?: kv.CallOptions): Promise<boolean>;
}
(today: kv.Keyspace): Keyspace => today;
(stub: Keyspace): Pick<kv.Keyspace, keyof Keyspace> => stub;

interface OutOfBoundsError extends kv.ServiceError {
    readonly name: string;
    readonly key: Buffer;
    readonly operation: number;
    readonly current: bigint;
}
(today: kv.OutOfBoundsError): OutOfBoundsError => today;
(stub: OutOfBoundsError): Pick<kv.OutOfBoundsError, keyof OutOfBoundsError> => stub;
kv.OutOfBoundsError satisfies new (message: string, violation: Pick<kv.OutOfBoundsError, "key" | "operation" | "current">, attempts?: number) => kv.OutOfBoundsError;

interface PinnedSnapshot extends kv.Snapshot {
    release(options?: kv.CallOptions): Promise<void>;
}
(today: kv.PinnedSnapshot): PinnedSnapshot => today;
(released: PinnedSnapshot): kv.PinnedSnapshot => released;
