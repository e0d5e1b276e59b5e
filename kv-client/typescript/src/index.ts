// The package's public API.

/// <reference types="node" preserve="true" />

export type { Claim, LockMode } from "./claims.js";
export { Client, type ConnectOptions, connect, type TlsOptions } from "./client.js";
export type { TokenProvider } from "./connection/token-source.js";
export type * from "./data.js";
export {
    AbortError,
    ClosedError,
    DeadlineError,
    InvalidRequestError,
    KvError,
    type Outcome,
    ServiceError,
    UnreachableError,
    type Violation,
} from "./errors.js";
export { Keyspace, type Snapshot, type SnapshotOptions } from "./keyspace.js";
export type { Lease, LeaseOptions } from "./lease.js";
export type { Lock, LockOptions, TryLockOptions } from "./lock.js";
export type { Scan } from "./requests/scan.js";
export type { Committed, Transaction, TransactionFunction } from "./requests/transaction.js";
export type { Commit, Watch, WatchEvent, WatchOptions } from "./requests/watch.js";
