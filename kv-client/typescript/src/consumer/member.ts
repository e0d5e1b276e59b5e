// Membership in a consumer group, the assignment of partitions, and the queue of deliveries for the application.
//
// Invariant: members that see the same claims of the members' lock compute the same assignment, in every language.
//
// Not here: reading an assigned partition (partition).

import { DeadlineError } from "../errors.js";
import { ClaimExpiredError, type Lock, type LockOptions } from "../lock.js";
import { ignore, Notifier, sleepUntil } from "../waiting.js";
import type { Delivery } from "./delivery.js";
import { type Group, StaleGroupError } from "./group.js";

export const RETRY_BACKOFF_MS = 1000;

/** A partition, or the member itself. */
type Source = number | "member";
type Ready = { readonly delivery: Delivery } | { readonly error: unknown };

/** Returns the contiguous partitions of the member with this index in join order. */
export function assignment(index: number, members: number, partitions: readonly number[]): number[] {
    return partitions.filter((partition) => Math.floor((partition * members) / partitions.length) === index);
}

export class Member {
    readonly group: Group;
    readonly lockOptions: LockOptions;
    readonly batchSize: number;
    /** A FIFO queue with at most one item per source. */
    readonly ready: Map<Source, Ready> = new Map();
    readonly offered: Notifier = new Notifier();
    readonly #reassigned = new Notifier();
    #assigned: number[] = [];

    constructor(group: Group, lockOptions: LockOptions, batchSize: number) {
        this.group = group;
        this.lockOptions = lockOptions;
        this.batchSize = batchSize;
    }

    offer(source: Source, item: Ready): void {
        this.ready.set(source, item);
        this.offered.notify();
    }

    /** Waits until the partition is this member's, or no longer is, or the signal aborts. */
    async waitAssigned(partition: number, toSelf: boolean, signal: AbortSignal): Promise<void> {
        while (this.#assigned.includes(partition) !== toSelf && !signal.aborted) {
            await this.#reassigned.wait([signal]);
        }
    }

    /**
     * Repeats a step until the signal aborts. Passes its errors to the application, unless they are transient. Throws
     * only a `StaleGroupError`, which concerns the whole member.
     */
    async repeat(source: Source, signal: AbortSignal, step: () => Promise<void>): Promise<void> {
        while (!signal.aborted) {
            try {
                await step();
            } catch (error) {
                if (error instanceof StaleGroupError) {
                    throw error;
                }
                if (error instanceof DeadlineError || error instanceof ClaimExpiredError) {
                    const { scope, name } = this.group;
                    scope.core.settings.logger?.warn(`consumer "${name}" retries after an error: ${error.message}`);
                } else if (!signal.aborted) {
                    this.offer(source, { error });
                }
                await sleepUntil(performance.now() + RETRY_BACKOFF_MS, [signal]);
            }
        }
    }

    /** Updates the assignment until the signal aborts, and rejoins whenever it has no membership. */
    async stay(joined: Lock | undefined, signal: AbortSignal): Promise<void> {
        let membership = joined;
        try {
            await this.repeat("member", signal, async () => {
                membership ??= await this.#rejoin(signal);
                for await (const claims of this.group.members({ signal }).changes()) {
                    const index = claims.findIndex(({ token }) => token === membership?.token);
                    this.#assigned = assignment(index, claims.length, this.group.partitions);
                    this.#reassigned.notify();
                    if (index < 0) {
                        membership = await this.#rejoin(signal);
                    }
                }
            });
        } finally {
            this.#assigned = [];
            // If the release fails, the membership expires.
            await membership?.release().catch(ignore);
        }
    }

    async #rejoin(signal: AbortSignal): Promise<Lock> {
        await this.group.checkCurrent({ signal });
        const membership = await this.group.join(this.lockOptions, { signal });
        // An unreported error about the membership is outdated now.
        this.ready.delete("member");
        return membership;
    }
}
