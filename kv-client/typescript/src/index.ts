// The package's public API.

/// <reference types="node" preserve="true" />

export type { Claim, LockMode } from "./claims.js";
export { Client, type ConnectOptions, connect, type TlsOptions } from "./client.js";
export type { TokenProvider } from "./connection/token-source.js";
export type { ConsumerListing, ConsumerPartition, ConsumerState } from "./consumer/admin.js";
export type { Consumer, ConsumerOptions } from "./consumer/consumer.js";
export type { Delivery } from "./consumer/delivery.js";
export type { ResetConsumerOptions } from "./consumer/group.js";
export type * from "./data.js";
export type { CampaignOptions, Election, Leader, LeaderWatch } from "./election.js";
export {
    AbortError,
    AlreadyExistsError,
    ClosedError,
    DeadlineError,
    InvalidRequestError,
    KeyspaceNotFoundError,
    KvError,
    type Outcome,
    OutOfBoundsError,
    PartialDeleteError,
    ServiceError,
    UnreachableError,
    type Violation,
} from "./errors.js";
export type { Hook, Logger, RequestInfo } from "./hooks.js";
export { Keyspace, type PinnedSnapshot, type Snapshot, type SnapshotOptions } from "./keyspace.js";
export type { Lease, LeaseOptions } from "./lease.js";
export type { Lock, LockOptions, TryLockOptions } from "./lock.js";
export { type KeyPart, key, keyPrefix, splitKey } from "./ordered-keys.js";
export type { CreateKeyspaceOptions, KeyspaceInfo, KeyspaceKind } from "./requests/keyspaces.js";
export type { Scan } from "./requests/scan.js";
export type {
    ActiveTransaction,
    Committed,
    Transaction,
    TransactionFunction,
    TransactionPutOptions,
    TransactionScanOptions,
} from "./requests/transaction-types.js";
export type { Commit, Watch, WatchEvent, WatchOptions } from "./requests/watch.js";
export { VERSION } from "./version.js";
