// Renews a lease or lock claim until it is released or the cluster reports it gone.
//
// Invariant: the client considers it lost as soon as it may have expired in the cluster.

import { checkMs, checkSignal } from "./arguments.js";
import { AbortError } from "./errors.js";
import type * as pb from "./generated/kv/v1/kv.js";
import { detached } from "./hooks.js";
import { expire, remove } from "./requests/write.js";
import type { Scope } from "./scope.js";
import { Deadline, ignore, sleepUntil } from "./waiting.js";

/** It is renewed so many times while it lasts. */
const RENEWALS = 3;

/**
 * The timeout of a renewal, as a share of the TTL. A lease can outlast writes that take up to half of its TTL, and a
 * renewal that fails does so before the lease lapses.
 */
const RENEWAL_TIMEOUT_SHARE = 0.6;

const TTL_MIN_MS = 1000;

/** A shorter time counts as a second, as in the other clients. */
export function toTtl(ttlMs: number): number {
    return Math.max(checkMs("ttlMs", ttlMs), TTL_MIN_MS);
}

export function leased(ttlMs: number): pb.Expiry {
    return { when: { $case: "leaseMs", value: BigInt(ttlMs) } };
}

export class Renewal {
    readonly key: Buffer;
    readonly #scope: Scope;
    readonly #ending = new AbortController();
    /** Until when it surely lasts. */
    #until: number;
    #isRemoved = false;

    /** Of a key that was written as a lease by a request which was sent at that moment. */
    constructor(scope: Scope, key: Buffer, ttlMs: number, sentAt: number) {
        this.key = key;
        this.#scope = scope;
        this.#until = sentAt + ttlMs;
        void detached(() => this.#renew(ttlMs, sentAt));
    }

    get lasts(): boolean {
        return this.#isRenewed && performance.now() < this.#until;
    }

    async lost(signal: AbortSignal | undefined): Promise<void> {
        checkSignal(signal);
        while (this.lasts) {
            if (signal?.aborted) {
                throw new AbortError(signal.reason);
            }
            await sleepUntil(this.#until, [signal, this.#ending.signal, this.#scope.core.pool.closed]);
        }
    }

    /** Stops renewing and deletes the key. If that fails it may be tried again, and the key ends by itself. */
    async end(deadline: Deadline): Promise<void> {
        this.#ending.abort();
        if (!this.#isRemoved) {
            await remove(this.#scope, this.key, deadline);
            this.#isRemoved = true;
        }
    }

    /** The same at the end of a block, where an error would hide the block's own. */
    async dispose(): Promise<void> {
        await this.end(this.#scope.deadline()).catch(ignore);
    }

    get #isRenewed(): boolean {
        return !(this.#ending.signal.aborted || this.#scope.core.pool.closed.aborted);
    }

    #warn(message: string): undefined {
        if (this.#isRenewed) {
            this.#scope.core.settings.logger?.warn(message);
        }
    }

    /** It lasts from when the last renewal was sent that succeeded. After one that failed the next may still be in time. */
    async #renew(ttlMs: number, writtenAt: number): Promise<void> {
        const { signal } = this.#ending;
        const everyMs = ttlMs / RENEWALS;
        let sentAt = writtenAt;
        while (this.#isRenewed) {
            await sleepUntil(sentAt + everyMs, [signal, this.#scope.core.pool.closed]);
            sentAt = performance.now();
            const deadline = new Deadline(ttlMs * RENEWAL_TIMEOUT_SHARE, signal);
            const exists = await expire(this.#scope, this.key, leased(ttlMs), deadline).catch((error: unknown) =>
                this.#warn(`cannot renew ${this.key}: ${error}`),
            );
            if (exists) {
                this.#until = sentAt + ttlMs;
            } else if (exists === false) {
                this.#warn(`${this.key} has expired or was deleted`);
                this.#isRemoved = true;
                this.#ending.abort();
            }
        }
    }
}
