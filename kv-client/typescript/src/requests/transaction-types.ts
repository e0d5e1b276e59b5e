// The public types of transactions.
//
// Invariant: `Transaction` gains no required member, because programs implement it. New methods go to
// `ActiveTransaction`.

import type { Add, Bounds, Condition, Data, Entry, JsonCondition, Lifetime } from "../data.js";
import type { Widened } from "../widened.js";

export interface TransactionScanOptions extends Bounds {
    readonly limit?: number | undefined;
    /** Returns keys in descending order. Needs a range keyspace. */
    readonly reverse?: boolean | undefined;
}

export interface TransactionPutOptions extends Lifetime {
    /** Keeps the key's expiry time or lease. The transaction reads the key before it commits, unless it has done so. */
    readonly keepTtl?: boolean | undefined;
}

/** The reads and writes of a transaction. Invalid once the transaction's function has returned. */
export interface Transaction {
    /** Reads a key. Sees the transaction's own writes, which have version 0. */
    get(key: Data): Promise<Entry | undefined>;
    /**
     * Reads up to 4,000 keys in order. A concurrent insert into the range is a conflict (no phantoms); with a limit,
     * the protected range reaches only to the last returned key. In a hash keyspace, the range must be within one hash
     * tag, such as the prefix `{user1}:`.
     */
    scan(options?: TransactionScanOptions): Promise<Entry[]>;
    /** Writes a key, if the transaction commits. */
    put(key: Data, value: Data, options?: TransactionPutOptions): void;
    /** Deletes a key, if the transaction commits. */
    delete(key: Data): void;
}

/** The handle that a transaction's function receives. */
export interface ActiveTransaction extends Transaction {
    /**
     * Adds to a counter at the commit, without reading it, so concurrent adds do not conflict. If a bound is violated,
     * the transaction throws an `OutOfBoundsError` and is not retried. The transaction cannot also put or delete the
     * key, or read it afterwards. At most 64 adds are allowed.
     */
    add(key: Data, delta: number | bigint, options?: Omit<Add, "add" | "delta">): void;
    /**
     * Makes the commit depend on a condition, such as the `guard` of a lock or lease. If the condition fails, the
     * transaction throws an error with the reason `REFUSED` and is not retried.
     */
    require(condition: Condition | JsonCondition): void;
}

export type TransactionFunction<T> = (transaction: Transaction) => T | PromiseLike<T>;

/** A transaction's function as the parameter of a method. The function receives an `ActiveTransaction`. */
export type Work<T, View extends string = "caller"> = (
    transaction: Widened<Transaction, ActiveTransaction, View>,
) => T | PromiseLike<T>;

export interface Committed<T> {
    /** The function's return value in the attempt that committed. */
    readonly result: T;
    /** The version of the written keys, or 0 if nothing was written. */
    readonly version: bigint;
}
