// Leases: keys that live as long as whoever wrote them. A lease is a key that its owner renews, and other keys name it.
//
// Not here: renewing it (renewal).

import { randomBytes } from "node:crypto";
import { checkOptions, putting, toCondition, toValue } from "./arguments.js";
import type { CallOptions, Condition } from "./data.js";
import { ServiceError } from "./errors.js";
import { FIELDS } from "./fields.js";
import { leased, Renewal, toTtl } from "./renewal.js";
import { batch } from "./requests/write.js";
import type { Scope } from "./scope.js";

export interface LeaseOptions extends CallOptions {
    /** Whose it is, for people who look. */
    readonly owner?: string | undefined;
}

/** Renews itself until it is revoked or lost, or the client is closed. */
export class Lease implements AsyncDisposable {
    /** By which keys and other processes name it. */
    readonly id: bigint;
    /** A condition that holds only while the lease lives: by the cluster's time, whatever this process thinks. */
    readonly guard: Condition;
    readonly #scope: Scope;
    readonly #renewal: Renewal;

    private constructor(scope: Scope, id: bigint, renewal: Renewal) {
        this.id = id;
        this.guard = { key: renewal.key.toString(), exists: true };
        this.#scope = scope;
        this.#renewal = renewal;
    }

    /** @internal */
    static async grant(scope: Scope, wantedMs: number, options: LeaseOptions): Promise<Lease> {
        const ttlMs = toTtl(wantedMs);
        const id = randomBytes(8).readBigUInt64BE() || 1n;
        const key = Buffer.from(`lease:${id.toString(16).padStart(16, "0")}`);
        const value = toValue(`${ttlMs} ${options.owner ?? `process ${process.pid}`}`, "owner");
        const writes = {
            conditions: [toCondition({ key, exists: false }, "lease")],
            operations: [putting(key, value, leased(ttlMs))],
        };
        const sentAt = performance.now();
        if (!(await batch(scope, writes, scope.deadline(options))).applied) {
            throw new ServiceError("ALREADY_EXISTS", `the id that was drawn, of ${key}, is another lease's: try again`);
        }
        return new Lease(scope, id, new Renewal(scope, key, ttlMs, sentAt));
    }

    /** Whether it lives as far as this process knows: a moment later it may not. */
    get isAlive(): boolean {
        return this.#renewal.lasts;
    }

    /** Resolves once it has ended in whatever way, or nobody can tell any more that it has not. */
    async lost(options?: Pick<CallOptions, "signal">): Promise<void> {
        checkOptions(options, FIELDS.lost);
        return await this.#renewal.lost(options?.signal);
    }

    /** Ends it; its keys are deleted within about a second. If the cluster cannot be told, it ends by itself. */
    async revoke(options?: CallOptions): Promise<void> {
        checkOptions(options, FIELDS.call);
        await this.#renewal.end(this.#scope.deadline(options));
    }

    /** Revokes it, and never fails. */
    [Symbol.asyncDispose](): Promise<void> {
        return this.#renewal.dispose();
    }
}
