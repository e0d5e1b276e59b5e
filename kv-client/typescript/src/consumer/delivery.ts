// A batch of changes that a consumer group delivers to the application, and its acknowledgement.
//
// Invariants: an acknowledgement is a compare-and-set on the stored position, so it fails once another member reads the
// partition; it commits atomically with the writes that accompany it.

import { checkOptions, putting, toCondition, toWrites } from "../arguments.js";
import type { Batch, BatchResult, CallOptions, Entry, JsonBatch } from "../data.js";
import { OutOfBoundsError, ServiceError } from "../errors.js";
import { FIELDS } from "../fields.js";
import type { Lock } from "../lock.js";
import { transact } from "../requests/transaction.js";
import type { Work } from "../requests/transaction-types.js";
import type { WatchEvent } from "../requests/watch.js";
import { batch } from "../requests/write.js";
import type { Scope } from "../scope.js";
import type { Widened } from "../widened.js";

/** What acknowledging a delivery takes. */
export interface Receipt {
    readonly scope: Scope;
    readonly lock: Lock;
    /** The stored position before the changes. */
    readonly checkpoint: Entry;
    readonly after: Buffer;
    /** Takes the version of the acknowledgement, or 0 if only the stored position shows whether there was one. */
    readonly settle: (version: bigint) => void;
}

/**
 * Changes from one partition, which delivers nothing else until they are acknowledged or released. An acknowledgement
 * fails with the reason `REFUSED` if the partition has moved to another member. Any error releases the delivery.
 */
export class Delivery implements Disposable {
    /** The changes. Those of one key are in order. */
    readonly events: readonly WatchEvent[];
    /** The zero-based number of the partition. */
    readonly partition: number;
    /**
     * Counts from 1 how often this member has received the partition's changes from this position. Use it to set aside a
     * change that keeps failing. Another member, or a restarted one, counts from 1 again.
     */
    readonly attempt: number;
    readonly #receipt: Receipt;

    /** @internal */
    constructor(events: readonly WatchEvent[], partition: number, attempt: number, receipt: Receipt) {
        this.events = events;
        this.partition = partition;
        this.attempt = attempt;
        this.#receipt = receipt;
    }

    /** Whether this member still holds the partition, as far as this process knows. */
    get isHeld(): boolean {
        return this.#receipt.lock.isHeld;
    }

    /**
     * Acknowledges the changes, atomically with the batch, which therefore takes effect exactly once. If a condition or
     * a bound of the batch fails, nothing is written or acknowledged, and the caller may try again. A delivery has 100
     * changes by default, but a batch at most 64 adds: sum the deltas of each key, or lower `batchSize`.
     */
    async acknowledge<View extends string = "caller">(
        writes?: Widened<Batch, JsonBatch, View>,
        options?: CallOptions,
    ): Promise<BatchResult> {
        const { scope, checkpoint, after, settle } = this.#receipt;
        try {
            checkOptions(options, FIELDS.call);
            const { conditions, operations } = toWrites(writes === undefined ? { operations: [] } : writes);
            conditions.push(toCondition({ key: checkpoint.key, version: checkpoint.version }, "checkpoint"));
            operations.push(putting(checkpoint.key, after, undefined));
            const result = await batch(scope, { conditions, operations }, scope.deadline(options));
            if (result.applied) {
                settle(result.version);
            } else if (result.failedCondition === conditions.length - 1) {
                throw this.#outdated();
            }
            return result;
        } catch (error) {
            if (!(error instanceof OutOfBoundsError)) {
                this.release();
            }
            throw error;
        }
    }

    /** Runs a transaction in the consumer's keyspace, whose commit also acknowledges the changes. */
    async transaction<T, View extends string = "caller">(work: Work<T, View>, options?: CallOptions): Promise<T> {
        const { scope, checkpoint, after, settle } = this.#receipt;
        const acknowledging: Work<T> = async (transaction) => {
            if ((await transaction.get(checkpoint.key))?.version !== checkpoint.version) {
                throw this.#outdated();
            }
            transaction.put(checkpoint.key, after);
            return await (work as Work<T>)(transaction);
        };
        try {
            checkOptions(options, FIELDS.call);
            const { result, version } = await transact(scope, acknowledging, scope.deadline(options));
            settle(version);
            return result;
        } finally {
            this.release();
        }
    }

    /** Has unacknowledged changes redelivered: after 100 ms, which doubles with each attempt up to 10 s. */
    release(): void {
        this.#receipt.settle(0n);
    }

    [Symbol.dispose](): void {
        this.release();
    }

    #outdated(): ServiceError {
        const why = `partition ${this.partition} moved to another member or was reset, or this delivery has ended`;
        return new ServiceError("REFUSED", `${why}: unacknowledged changes will be redelivered`);
    }
}
