// Consumer groups: named groups of programs that share a change stream and store their progress in the cluster.
//
// Invariants: a change is redelivered until it is acknowledged, and never afterwards; a member takes no part in a later
// group of the same name that has another definition.
//
// Not here: the stored form (group), the background work (member, partition).

import { checkCount, checkOptions, checkSignal } from "../arguments.js";
import type { CallOptions } from "../data.js";
import { FIELDS } from "../fields.js";
import { detached } from "../hooks.js";
import type { Lock } from "../lock.js";
import { toTtl } from "../renewal.js";
import type { Scope } from "../scope.js";
import { firstOf, sleepUntil } from "../waiting.js";
import type { Delivery } from "./delivery.js";
import { Group, type GroupOptions } from "./group.js";
import { Member, RETRY_BACKOFF_MS } from "./member.js";
import { PartitionReader } from "./partition.js";

const BATCH_SIZE = 100;
const TTL_MS = 10_000;

/** `timeoutMs` and `signal` apply only to the requests that join the group. */
export interface ConsumerOptions extends GroupOptions {
    /** The member's display name. */
    readonly owner?: string | undefined;
    /** The time after which an unresponsive member loses its partitions. The default is 10 s and the minimum is 1 s. */
    readonly ttlMs?: number | undefined;
    /** The target number of changes per delivery, by default 100. A commit is never divided. */
    readonly batchSize?: number | undefined;
}

/** A member of a consumer group. Iteration yields deliveries, and releases each when the loop continues or exits. */
export class Consumer implements AsyncIterable<Delivery>, AsyncDisposable {
    readonly #member: Member;
    readonly #leaving = new AbortController();
    readonly #running: Promise<void>;

    private constructor(member: Member, membership: Lock) {
        const { closed } = member.group.scope.core.pool;
        this.#member = member;
        this.#running = detached(() =>
            firstOf([this.#leaving.signal, closed], [(left) => serve(member, membership, left)]),
        );
    }

    /** @internal */
    static async join(scope: Scope, name: string, options: ConsumerOptions): Promise<Consumer> {
        const batchSize = checkCount("batchSize", options.batchSize ?? BATCH_SIZE, 1);
        const lockOptions = { owner: options.owner, ttlMs: toTtl(options.ttlMs ?? TTL_MS) };
        const group = await Group.findOrCreate(scope, name, options);
        const membership = await group.join(lockOptions, options);
        return new Consumer(new Member(group, lockOptions, batchSize), membership);
    }

    /**
     * Waits for the next delivery, or returns undefined after `leave`. Concurrent callers get different partitions.
     * Rejects if a partition cannot be read; the member continues. After `POSITION_COLLECTED`, reset the group.
     * `REFUSED` means that a group with another definition has the name now: leave, and join again.
     */
    async receive(options?: Pick<CallOptions, "signal">): Promise<Delivery | undefined> {
        checkOptions(options, FIELDS.signal);
        const signal = checkSignal(options?.signal);
        const { ready, offered, group } = this.#member;
        while (!this.#leaving.signal.aborted) {
            group.scope.core.checkWanted(signal);
            for (const [source, item] of ready) {
                ready.delete(source);
                if ("error" in item) {
                    throw item.error;
                }
                return item.delivery;
            }
            await offered.wait([signal, this.#leaving.signal, group.scope.core.pool.closed]);
        }
        return undefined;
    }

    /** Leaves the group and releases this member's partitions. Unacknowledged changes go to other members. */
    async leave(): Promise<void> {
        this.#leaving.abort();
        await this.#running;
    }

    async *[Symbol.asyncIterator](): AsyncGenerator<Delivery, void, undefined> {
        for (let delivery = await this.receive(); delivery; delivery = await this.receive()) {
            try {
                yield delivery;
            } finally {
                delivery.release();
            }
        }
    }

    [Symbol.asyncDispose](): Promise<void> {
        return this.leave();
    }
}

/** Runs the member until it leaves. While its group is stale, it holds nothing, and only reports that at intervals. */
async function serve(member: Member, joined: Lock, left: AbortSignal): Promise<void> {
    for (let membership: Lock | undefined = joined; !left.aborted; membership = undefined) {
        const readers = member.group.partitions.map(
            (number) => (signal: AbortSignal) => new PartitionReader(member, number, signal).run(),
        );
        try {
            await firstOf([left], [(signal) => member.stay(membership, signal), ...readers]);
        } catch (error) {
            member.ready.clear();
            member.offer("member", { error });
            await sleepUntil(performance.now() + RETRY_BACKOFF_MS, [left]);
        }
    }
}
