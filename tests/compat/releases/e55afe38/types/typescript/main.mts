// Reads and assigns the public types of e55afe38. It is compiled, and never run.
//
// Each declaration is the release's own. A class is reduced to its public members, which a test stub has too.

import * as kv from "kv-client";

interface Proof {
    readonly token?: string | undefined;
    readonly bearer?: string | undefined;
    readonly tokenFile?: string | undefined;
    readonly tokenProvider?: kv.TokenProvider | undefined;
    readonly user?: string | undefined;
    readonly password?: string | undefined;
}

interface GroupOptions extends kv.ResetConsumerOptions {
    readonly prefix?: kv.Data | undefined;
    readonly partitions?: number | undefined;
}

interface Progress {
    readonly outcome: kv.Outcome;
    readonly attempts: number;
}

interface AbortError extends kv.KvError {
    readonly name: string;
    readonly code: string;
}
(today: kv.AbortError): AbortError => today;
(stub: AbortError): Pick<kv.AbortError, keyof AbortError> => stub;
kv.AbortError satisfies new (cause: unknown, progress?: Progress) => kv.AbortError;

interface AlreadyExistsError extends kv.ServiceError {
    readonly name: string;
}
(today: kv.AlreadyExistsError): AlreadyExistsError => today;
(stub: AlreadyExistsError): Pick<kv.AlreadyExistsError, keyof AlreadyExistsError> => stub;

interface Batch {
    readonly conditions?: readonly kv.Condition[] | undefined;
    readonly operations: readonly kv.Operation[];
}
// Edited: since 0.1.1, a plain `Batch` may have adds.
(today: kv.Batch<kv.Operation>): Batch => today;
(released: Batch): kv.Batch => released;
(today: kv.Batch, field: keyof Batch) => today[field];

type BatchResult = {
    readonly applied: true;
    readonly version: bigint;
    readonly deleted: number;
} | {
    readonly applied: false;
    readonly failedCondition: number;
    readonly current: kv.Entry | undefined;
};
(today: kv.BatchResult): BatchResult => today;
(released: BatchResult): kv.BatchResult => released;

interface Bounds {
    readonly prefix?: kv.Data | undefined;
    readonly start?: kv.Data | undefined;
    readonly end?: kv.Data | undefined;
}
(today: kv.Bounds): Bounds => today;
(released: Bounds): kv.Bounds => released;
(today: kv.Bounds, field: keyof Bounds) => today[field];

interface CallOptions {
    readonly timeoutMs?: number | undefined;
    readonly signal?: AbortSignal | undefined;
}
(today: kv.CallOptions): CallOptions => today;
(released: CallOptions): kv.CallOptions => released;
(today: kv.CallOptions, field: keyof CallOptions) => today[field];

type CampaignOptions = Omit<kv.LockOptions, "mode" | "owner">;
(today: kv.CampaignOptions): CampaignOptions => today;
(released: CampaignOptions): kv.CampaignOptions => released;

interface Claim {
    readonly owner: string;
    readonly mode: kv.LockMode;
    readonly token: bigint;
    readonly holds: boolean;
}
(today: kv.Claim): Claim => today;
(released: Claim): kv.Claim => released;

interface Client {
    readonly clusterId: string | undefined;
    keyspace(name: string): kv.Keyspace;
    createKeyspace(name: string, options?: kv.CreateKeyspaceOptions): Promise<kv.Keyspace>;
    keyspaces(options?: kv.CallOptions): Promise<kv.KeyspaceInfo[]>;
    deleteKeyspace(name: string, options?: kv.CallOptions): Promise<boolean>;
    close(): Promise<void>;
    [Symbol.asyncDispose](): Promise<void>;
}
(today: kv.Client): Client => today;
(stub: Client): Pick<kv.Client, keyof Client> => stub;
(today: kv.Client): kv.Keyspace => today;

interface ClosedError extends kv.KvError {
    readonly name: string;
}
(today: kv.ClosedError): ClosedError => today;
(stub: ClosedError): Pick<kv.ClosedError, keyof ClosedError> => stub;
kv.ClosedError satisfies new (progress?: Progress) => kv.ClosedError;

interface Commit {
    readonly events: readonly kv.WatchEvent[];
}
(today: kv.Commit): Commit => today;
(released: Commit): kv.Commit => released;

interface Committed<T> {
    readonly result: T;
    readonly version: bigint;
}
(today: kv.Committed<string>): Committed<string> => today;
(released: Committed<string>): kv.Committed<string> => released;

type CompareAndSetResult = {
    readonly applied: true;
    readonly version: bigint;
} | {
    readonly applied: false;
    readonly current: kv.Entry | undefined;
};
(today: kv.CompareAndSetResult): CompareAndSetResult => today;
(released: CompareAndSetResult): kv.CompareAndSetResult => released;

type Condition = {
    readonly key: kv.Data;
    readonly value: kv.Data;
} | {
    readonly key: kv.Data;
    readonly version: bigint;
} | {
    readonly key: kv.Data;
    readonly exists: boolean;
};
(today: kv.Condition): Condition => today;
(released: Condition): kv.Condition => released;

interface ConnectOptions extends Proof {
    readonly timeoutMs?: number | undefined;
    readonly attemptTimeoutMs?: number | undefined;
    readonly connectTimeoutMs?: number | undefined;
    readonly pingTimeoutMs?: number | undefined;
    readonly compression?: boolean | undefined;
    readonly clusterId?: string | undefined;
    readonly keyspace?: string | undefined;
    readonly tls?: boolean | kv.TlsOptions | undefined;
    readonly logger?: kv.Logger | undefined;
    readonly hooks?: readonly kv.Hook[] | undefined;
    readonly signal?: AbortSignal | undefined;
}
(today: kv.ConnectOptions): ConnectOptions => today;
(released: ConnectOptions): kv.ConnectOptions => released;
(today: kv.ConnectOptions, field: keyof ConnectOptions) => today[field];

interface Consumer {
    receive(options?: Pick<kv.CallOptions, "signal">): Promise<kv.Delivery | undefined>;
    leave(): Promise<void>;
    [Symbol.asyncIterator](): AsyncGenerator<kv.Delivery, void, undefined>;
    [Symbol.asyncDispose](): Promise<void>;
}
(today: kv.Consumer): Consumer => today;
(stub: Consumer): Pick<kv.Consumer, keyof Consumer> => stub;

interface ConsumerListing {
    readonly name: string;
    readonly prefix: Buffer;
    readonly partitions: number;
}
(today: kv.ConsumerListing): ConsumerListing => today;
(released: ConsumerListing): kv.ConsumerListing => released;

interface ConsumerOptions extends GroupOptions {
    readonly owner?: string | undefined;
    readonly ttlMs?: number | undefined;
    readonly batchSize?: number | undefined;
}
(today: kv.ConsumerOptions): ConsumerOptions => today;
(released: ConsumerOptions): kv.ConsumerOptions => released;
(today: kv.ConsumerOptions, field: keyof ConsumerOptions) => today[field];

interface ConsumerPartition {
    readonly reader: kv.Claim | undefined;
    readonly waiting: bigint | undefined;
    readonly isLost: boolean;
}
(today: kv.ConsumerPartition): ConsumerPartition => today;
(released: ConsumerPartition): kv.ConsumerPartition => released;

interface ConsumerState {
    readonly prefix: Buffer;
    readonly members: readonly kv.Claim[];
    readonly partitions: readonly kv.ConsumerPartition[];
}
(today: kv.ConsumerState): ConsumerState => today;
(released: ConsumerState): kv.ConsumerState => released;

interface CountOptions extends kv.Bounds, kv.ReadOptions {
    readonly pattern?: kv.Data | undefined;
}
(today: kv.CountOptions): CountOptions => today;
(released: CountOptions): kv.CountOptions => released;
(today: kv.CountOptions, field: keyof CountOptions) => today[field];

interface CreateKeyspaceOptions extends kv.CallOptions {
    readonly kind?: kv.KeyspaceKind | undefined;
    readonly shards?: number | undefined;
    readonly splitKeys?: readonly kv.Data[] | undefined;
    readonly replicas?: number | undefined;
    readonly retentionMs?: number | undefined;
    readonly ifNotExists?: boolean | undefined;
}
(today: kv.CreateKeyspaceOptions): CreateKeyspaceOptions => today;
(released: CreateKeyspaceOptions): kv.CreateKeyspaceOptions => released;
(today: kv.CreateKeyspaceOptions, field: keyof CreateKeyspaceOptions) => today[field];

type Data = string | Uint8Array;
(today: kv.Data): Data => today;
(released: Data): kv.Data => released;

interface DeadlineError extends kv.KvError {
    readonly name: string;
}
(today: kv.DeadlineError): DeadlineError => today;
(stub: DeadlineError): Pick<kv.DeadlineError, keyof DeadlineError> => stub;
kv.DeadlineError satisfies new (timeoutMs: number, why: string, progress: Progress) => kv.DeadlineError;

interface DeleteRangeOptions extends kv.CallOptions {
    readonly dryRun?: boolean | undefined;
}
(today: kv.DeleteRangeOptions): DeleteRangeOptions => today;
(released: DeleteRangeOptions): kv.DeleteRangeOptions => released;
(today: kv.DeleteRangeOptions, field: keyof DeleteRangeOptions) => today[field];

interface Deleted {
    readonly version: bigint;
    readonly deleted: boolean;
}
(today: kv.Deleted): Deleted => today;
(released: Deleted): kv.Deleted => released;

interface Delivery {
    readonly events: readonly kv.WatchEvent[];
    readonly partition: number;
    readonly isHeld: boolean;
    acknowledge(writes?: kv.Batch, options?: kv.CallOptions): Promise<kv.BatchResult>;
    transaction<T>(work: kv.TransactionFunction<T>, options?: kv.CallOptions): Promise<T>;
    release(): void;
    [Symbol.dispose](): void;
}
(today: kv.Delivery): Delivery => today;
(stub: Delivery): Pick<kv.Delivery, keyof Delivery> => stub;

interface Election {
    readonly name: string;
    campaign(value: string, options?: kv.CampaignOptions): Promise<kv.Lock>;
    leader(options?: kv.CallOptions): Promise<kv.Leader | undefined>;
    observe(options?: Pick<kv.CallOptions, "signal">): kv.LeaderWatch;
}
(today: kv.Election): Election => today;
(stub: Election): Pick<kv.Election, keyof Election> => stub;

interface Entry {
    readonly key: Buffer;
    readonly value: Buffer;
    readonly version: bigint;
}
(today: kv.Entry): Entry => today;
(released: Entry): kv.Entry => released;

interface Hook {
    onStart?(request: kv.RequestInfo): void;
    onRetry?(request: kv.RequestInfo, error: kv.KvError): void;
    onEnd?(request: kv.RequestInfo, error: unknown): void;
}
(today: kv.Hook): Hook => today;
(released: Hook): kv.Hook => released;
(today: kv.Hook, field: keyof Hook) => today[field];

interface Incremented {
    readonly value: bigint;
    readonly version: bigint;
}
(today: kv.Incremented): Incremented => today;
(released: Incremented): kv.Incremented => released;

interface InvalidRequestError extends kv.KvError {
    readonly name: string;
    readonly violations: readonly kv.Violation[];
}
(today: kv.InvalidRequestError): InvalidRequestError => today;
(stub: InvalidRequestError): Pick<kv.InvalidRequestError, keyof InvalidRequestError> => stub;
kv.InvalidRequestError satisfies new (violations: readonly kv.Violation[], progress?: Progress) => kv.InvalidRequestError;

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
    snapshot(options?: kv.SnapshotOptions): Promise<kv.Snapshot>;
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

interface KeyspaceInfo {
    readonly name: string;
    readonly kind: kv.KeyspaceKind;
    readonly shards: number;
    readonly replicas: number;
    readonly retentionMs: number;
}
(today: kv.KeyspaceInfo): KeyspaceInfo => today;
(released: KeyspaceInfo): kv.KeyspaceInfo => released;

type KeyspaceKind = "hash" | "range";
(today: kv.KeyspaceKind): KeyspaceKind => today;
(released: KeyspaceKind): kv.KeyspaceKind => released;

interface KeyspaceNotFoundError extends kv.ServiceError {
    readonly name: string;
}
(today: kv.KeyspaceNotFoundError): KeyspaceNotFoundError => today;
(stub: KeyspaceNotFoundError): Pick<kv.KeyspaceNotFoundError, keyof KeyspaceNotFoundError> => stub;

interface KvError extends Error {
    readonly name: string;
    readonly reason: string;
    readonly outcome: kv.Outcome;
    readonly attempts: number;
}
(today: kv.KvError): KvError => today;
(stub: KvError): Pick<kv.KvError, keyof KvError> => stub;
kv.KvError satisfies new (reason: string, message: string, progress?: Progress, options?: ErrorOptions) => kv.KvError;

interface Leader {
    readonly value: string;
    readonly token: bigint;
}
(today: kv.Leader): Leader => today;
(released: Leader): kv.Leader => released;

interface LeaderWatch {
    next(): Promise<IteratorResult<kv.Leader | undefined, undefined>>;
    return(): Promise<IteratorResult<kv.Leader | undefined, undefined>>;
    close(): Promise<void>;
    [Symbol.asyncIterator](): kv.LeaderWatch;
    [Symbol.asyncDispose](): Promise<void>;
}
(today: kv.LeaderWatch): LeaderWatch => today;
(stub: LeaderWatch): Pick<kv.LeaderWatch, keyof LeaderWatch> => stub;

interface Lease {
    readonly id: bigint;
    readonly guard: kv.Condition;
    readonly isAlive: boolean;
    lost(options?: Pick<kv.CallOptions, "signal">): Promise<void>;
    revoke(options?: kv.CallOptions): Promise<void>;
    [Symbol.asyncDispose](): Promise<void>;
}
(today: kv.Lease): Lease => today;
(stub: Lease): Pick<kv.Lease, keyof Lease> => stub;

interface LeaseOptions extends kv.CallOptions {
    readonly owner?: string | undefined;
}
(today: kv.LeaseOptions): LeaseOptions => today;
(released: LeaseOptions): kv.LeaseOptions => released;
(today: kv.LeaseOptions, field: keyof LeaseOptions) => today[field];

interface Lifetime {
    readonly ttlMs?: number | undefined;
    readonly lease?: {
        readonly id: bigint;
    } | bigint | undefined;
}
(today: kv.Lifetime): Lifetime => today;
(released: Lifetime): kv.Lifetime => released;
(today: kv.Lifetime, field: keyof Lifetime) => today[field];

interface Lock {
    readonly token: bigint;
    readonly guard: kv.Condition;
    readonly isHeld: boolean;
    lost(options?: Pick<kv.CallOptions, "signal">): Promise<void>;
    release(options?: kv.CallOptions): Promise<void>;
    [Symbol.asyncDispose](): Promise<void>;
}
(today: kv.Lock): Lock => today;
(stub: Lock): Pick<kv.Lock, keyof Lock> => stub;

type LockMode = "exclusive" | "shared" | {
    readonly among: number;
};
(today: kv.LockMode): LockMode => today;
(released: LockMode): kv.LockMode => released;

interface LockOptions extends kv.CallOptions {
    readonly mode?: kv.LockMode | undefined;
    readonly owner?: string | undefined;
    readonly ttlMs?: number | undefined;
}
(today: kv.LockOptions): LockOptions => today;
(released: LockOptions): kv.LockOptions => released;
(today: kv.LockOptions, field: keyof LockOptions) => today[field];

interface Logger {
    debug(message: string): void;
    warn(message: string): void;
}
(today: kv.Logger): Logger => today;
(released: Logger): kv.Logger => released;

type Operation = ({
    readonly put: kv.Data;
    readonly value: kv.Data;
} & kv.Lifetime) | {
    readonly delete: kv.Data;
};
(today: kv.Operation): Operation => today;
(released: Operation): kv.Operation => released;

type Outcome = "NOT_APPLIED" | "UNKNOWN";
(today: kv.Outcome): Outcome => today;
(released: Outcome): kv.Outcome => released;

interface PartialDeleteError extends kv.KvError {
    readonly name: string;
    readonly deleted: number;
}
(today: kv.PartialDeleteError): PartialDeleteError => today;
(stub: PartialDeleteError): Pick<kv.PartialDeleteError, keyof PartialDeleteError> => stub;
kv.PartialDeleteError satisfies new (deleted: number, cause: kv.KvError) => kv.PartialDeleteError;

interface PutOptions extends kv.CallOptions, kv.Lifetime {
}
(today: kv.PutOptions): PutOptions => today;
(released: PutOptions): kv.PutOptions => released;

interface RangeDeleted {
    readonly deleted: number;
    readonly atomic: boolean;
    readonly version: bigint;
}
(today: kv.RangeDeleted): RangeDeleted => today;
(released: RangeDeleted): kv.RangeDeleted => released;

type Read = {
    readonly mode: "linearizable";
} | {
    readonly mode: "lease";
} | {
    readonly mode: "stale";
    readonly maxMs?: number | undefined;
} | {
    readonly mode: "snapshot";
    readonly at: bigint;
};
(today: kv.Read): Read => today;
(released: Read): kv.Read => released;

interface ReadOptions extends kv.CallOptions {
    readonly read?: kv.Read | undefined;
}
(today: kv.ReadOptions): ReadOptions => today;
(released: ReadOptions): kv.ReadOptions => released;
(today: kv.ReadOptions, field: keyof ReadOptions) => today[field];

interface RequestInfo {
    readonly operation: string;
    readonly keyspace: string;
    readonly attempts: number;
    readonly address: string | undefined;
    readonly durationMs: number;
    traceparent?: string | undefined;
}
(today: kv.RequestInfo): RequestInfo => today;
(released: RequestInfo): kv.RequestInfo => released;
(today: kv.RequestInfo, field: keyof RequestInfo) => today[field];

interface ResetConsumerOptions extends kv.CallOptions {
    readonly after?: Uint8Array | undefined;
}
(today: kv.ResetConsumerOptions): ResetConsumerOptions => today;
(released: ResetConsumerOptions): kv.ResetConsumerOptions => released;
(today: kv.ResetConsumerOptions, field: keyof ResetConsumerOptions) => today[field];

interface Scan {
    [Symbol.asyncIterator](): AsyncGenerator<kv.Entry, void, undefined>;
    toArray(): Promise<kv.Entry[]>;
}
(today: kv.Scan): Scan => today;
(stub: Scan): Pick<kv.Scan, keyof Scan> => stub;

interface ScanOptions extends kv.CountOptions {
    readonly limit?: number | undefined;
    readonly pageSize?: number | undefined;
    readonly keysOnly?: boolean | undefined;
    readonly reverse?: boolean | undefined;
}
(today: kv.ScanOptions): ScanOptions => today;
(released: ScanOptions): kv.ScanOptions => released;
(today: kv.ScanOptions, field: keyof ScanOptions) => today[field];

interface ServiceError extends kv.KvError {
    readonly name: string;
}
(today: kv.ServiceError): ServiceError => today;
(stub: ServiceError): Pick<kv.ServiceError, keyof ServiceError> => stub;

interface Snapshot {
    readonly mode: "snapshot";
    readonly at: bigint;
}
(today: kv.Snapshot): Snapshot => today;
(released: Snapshot): kv.Snapshot => released;

interface SnapshotOptions extends kv.CallOptions {
    readonly keepMs?: number | undefined;
}
(today: kv.SnapshotOptions): SnapshotOptions => today;
(released: SnapshotOptions): kv.SnapshotOptions => released;
(today: kv.SnapshotOptions, field: keyof SnapshotOptions) => today[field];

interface TlsOptions {
    readonly ca?: string | Buffer | undefined;
    readonly cert?: string | Buffer | undefined;
    readonly key?: string | Buffer | undefined;
}
(today: kv.TlsOptions): TlsOptions => today;
(released: TlsOptions): kv.TlsOptions => released;
(today: kv.TlsOptions, field: keyof TlsOptions) => today[field];

type TokenProvider = (signal: AbortSignal) => string | PromiseLike<string>;
(today: kv.TokenProvider): TokenProvider => today;
(released: TokenProvider): kv.TokenProvider => released;

interface Transaction {
    get(key: kv.Data): Promise<kv.Entry | undefined>;
    scan(options?: kv.Bounds & {
        readonly limit?: number | undefined;
    }): Promise<kv.Entry[]>;
    put(key: kv.Data, value: kv.Data, lifetime?: kv.Lifetime): void;
    delete(key: kv.Data): void;
}
(today: kv.Transaction): Transaction => today;
(released: Transaction): kv.Transaction => released;

type TransactionFunction<T> = (transaction: kv.Transaction) => T | PromiseLike<T>;
(today: kv.TransactionFunction<string>): TransactionFunction<string> => today;
(released: TransactionFunction<string>): kv.TransactionFunction<string> => released;

interface TryLockOptions extends kv.LockOptions {
    readonly waitMs?: number | undefined;
}
(today: kv.TryLockOptions): TryLockOptions => today;
(released: TryLockOptions): kv.TryLockOptions => released;
(today: kv.TryLockOptions, field: keyof TryLockOptions) => today[field];

interface UnreachableError extends kv.KvError {
    readonly name: string;
}
(today: kv.UnreachableError): UnreachableError => today;
(stub: UnreachableError): Pick<kv.UnreachableError, keyof UnreachableError> => stub;
kv.UnreachableError satisfies new (why: string, progress?: Progress) => kv.UnreachableError;

kv.VERSION satisfies string;

interface Violation {
    readonly field: string;
    readonly description: string;
}
(today: kv.Violation): Violation => today;
(released: Violation): kv.Violation => released;

interface Watch {
    readonly position: Buffer;
    next(): Promise<IteratorResult<kv.Commit, undefined>>;
    return(): Promise<IteratorResult<kv.Commit, undefined>>;
    close(): Promise<void>;
    [Symbol.asyncIterator](): kv.Watch;
    [Symbol.asyncDispose](): Promise<void>;
}
(today: kv.Watch): Watch => today;
(stub: Watch): Pick<kv.Watch, keyof Watch> => stub;

interface WatchEvent {
    readonly key: Buffer;
    readonly value: Buffer | undefined;
    readonly version: bigint;
    readonly previous: kv.Entry | undefined;
}
(today: kv.WatchEvent): WatchEvent => today;
(released: WatchEvent): kv.WatchEvent => released;

interface WatchOptions extends kv.Bounds, kv.CallOptions {
    readonly key?: kv.Data | undefined;
    readonly keysOnly?: boolean | undefined;
    readonly previous?: boolean | undefined;
    readonly after?: Uint8Array | undefined;
    readonly afterVersion?: {
        readonly at: bigint;
    } | bigint | undefined;
}
(today: kv.WatchOptions): WatchOptions => today;
(released: WatchOptions): kv.WatchOptions => released;
(today: kv.WatchOptions, field: keyof WatchOptions) => today[field];

kv.connect satisfies (endpoints: string | readonly string[], options?: kv.ConnectOptions) => Promise<kv.Client>;
