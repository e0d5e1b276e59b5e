// Reads one partition of a consumer group while it is assigned to this member.
//
// Invariants: a delivery follows only after the previous one is acknowledged; a reassigned partition is released as
// soon as the application holds no delivery from it; every checkpoint descends from a write or read that has confirmed
// the group's definition.

import type { Condition, Entry } from "../data.js";
import { ServiceError } from "../errors.js";
import type { Lock } from "../lock.js";
import type { WatchEvent } from "../requests/watch.js";
import { firstOf, ignore, race, sleepUntil } from "../waiting.js";
import { Changes } from "./changes.js";
import { Delivery, type Receipt } from "./delivery.js";
import type { Member } from "./member.js";

/** An idle partition stores its position this often, so that the position is not compacted. */
const IDLE_CHECKPOINT_INTERVAL_MS = 10_000;

/** No further commit is added to a delivery of this size. */
const DELIVERY_BYTES_MAX = 1 << 20;

const REDELIVERY_BACKOFF_MIN_MS = 100;
const REDELIVERY_BACKOFF_MAX_MS = 10_000;

/** Returns how long a partition waits after the application has released this attempt without acknowledging it. */
export function redeliveryDelayMs(attempt: number): number {
    return Math.min(REDELIVERY_BACKOFF_MIN_MS * 2 ** (attempt - 1), REDELIVERY_BACKOFF_MAX_MS);
}

/** A delivery that the application released without acknowledging it. */
interface Released {
    /** The stored position before its changes. */
    readonly position: Buffer;
    readonly attempt: number;
    readonly dueAt: number;
}

export class PartitionReader {
    readonly #member: Member;
    readonly #number: number;
    readonly #left: AbortSignal;
    #released: Released | undefined;

    /** `left` aborts when the member leaves, or finds that its group is stale. */
    constructor(member: Member, number: number, left: AbortSignal) {
        this.#member = member;
        this.#number = number;
        this.#left = left;
    }

    run(): Promise<void> {
        return this.#member.repeat(this.#number, this.#left, async () => {
            await this.#member.waitAssigned(this.#number, true, this.#left);
            this.#member.group.scope.core.checkWanted(this.#left);
            await firstOf(
                [this.#left],
                [(signal) => this.#hold(signal), (signal) => this.#member.waitAssigned(this.#number, false, signal)],
            );
        });
    }

    async #hold(reassigned: AbortSignal): Promise<void> {
        const { group, lockOptions } = this.#member;
        const lock = await group.reader(this.#number, { signal: reassigned }).lock(lockOptions);
        try {
            await firstOf([reassigned], [(signal) => this.#read(lock, signal), (signal) => lock.lost({ signal })]);
        } finally {
            // If the release fails, the lock expires.
            await lock.release().catch(ignore);
        }
    }

    /** Returns when the partition must be read again from its stored position. */
    async #read(lock: Lock, signal: AbortSignal): Promise<void> {
        const { group } = this.#member;
        const found = await this.#load(signal);
        await sleepUntil(this.#releasedFrom(found)?.dueAt ?? 0, [signal]);
        // Rewriting the position changes its version, which fences off the previous reader.
        let checkpoint = await this.#store(found, found.value, signal, lock.guard, group.guard);
        if (!checkpoint) {
            return await group.checkCurrent({ signal });
        }
        // A partition that covers no keys has an empty position.
        const start = found.value.length > 0 ? found.value : undefined;
        const changes = new Changes(await group.watch(this.#number, { after: start, signal }));
        try {
            while (checkpoint && !signal.aborted) {
                const events = await this.#gather(changes);
                const after = changes.position;
                if (events.length > 0) {
                    checkpoint = await this.#deliver(events, { scope: group.scope, lock, checkpoint, after }, signal);
                } else if (!after.equals(checkpoint.value)) {
                    checkpoint = await this.#store(checkpoint, after, signal);
                }
            }
        } finally {
            await changes.close();
        }
    }

    /** Waits for a commit, and adds later ones that have arrived. Returns no events if an idle checkpoint is due. */
    async #gather(changes: Changes): Promise<WatchEvent[]> {
        const until = performance.now() + IDLE_CHECKPOINT_INTERVAL_MS;
        const events: WatchEvent[] = [];
        let bytes = 0;
        while (events.length < this.#member.batchSize && bytes < DELIVERY_BYTES_MAX && performance.now() < until) {
            const commit = await (events.length === 0 ? changes.poll(until) : changes.poll(0).catch(ignore));
            if (!commit) {
                break;
            }
            for (const event of commit) {
                events.push(event);
                bytes += event.key.length + (event.value?.length ?? 0);
            }
        }
        return events;
    }

    /** Returns the new checkpoint, or undefined if reading cannot continue after these changes. */
    async #deliver(
        events: WatchEvent[],
        receipt: Omit<Receipt, "settle">,
        signal: AbortSignal,
    ): Promise<Entry | undefined> {
        const { promise: settled, resolve: settle } = Promise.withResolvers<bigint>();
        const attempt = (this.#releasedFrom(receipt.checkpoint)?.attempt ?? 0) + 1;
        void settled.then((acknowledged) => {
            const dueAt = performance.now() + redeliveryDelayMs(attempt);
            this.#released = acknowledged === 0n ? { position: receipt.checkpoint.value, attempt, dueAt } : undefined;
        });
        this.#member.offer(this.#number, {
            delivery: new Delivery(events, this.#number, attempt, { ...receipt, settle }),
        });
        const version = await race(settled, Number.POSITIVE_INFINITY, [signal]);
        if (version === undefined) {
            if (!this.#member.ready.delete(this.#number)) {
                await race(settled, Number.POSITIVE_INFINITY, [this.#left]);
            }
            return undefined;
        }
        if (version > 0n) {
            return { key: receipt.checkpoint.key, value: receipt.after, version };
        }
        const stored = await this.#load(signal);
        if (!stored.value.equals(receipt.after)) {
            return undefined;
        }
        await this.#member.group.checkCurrent({ signal });
        return stored;
    }

    #releasedFrom(checkpoint: Entry): Released | undefined {
        return this.#released?.position.equals(checkpoint.value) ? this.#released : undefined;
    }

    async #load(signal: AbortSignal): Promise<Entry> {
        const { group } = this.#member;
        const found = await group.checkpoint(this.#number, { signal });
        if (!found) {
            await group.checkCurrent({ signal });
            throw new ServiceError("NOT_FOUND", `consumer "${group.name}" was deleted`);
        }
        return found;
    }

    async #store(
        { key, version }: Entry,
        value: Buffer,
        signal: AbortSignal,
        ...guards: Condition[]
    ): Promise<Entry | undefined> {
        const writes = { conditions: [...guards, { key, version }], operations: [{ put: key, value }] };
        const written = await this.#member.group.write(writes, { signal });
        return written.applied ? { key, value, version: written.version } : undefined;
    }
}
