// Leases, which tie the lifetime of keys to a process. A lease is a key that its owner renews and other keys refer to.
//
// Not here: the renewal loop (renewal).

import { randomBytes } from "node:crypto";
import { checkOptions, putting, toCondition, toValue } from "./arguments.js";
import type { CallOptions, Condition } from "./data.js";
import { ServiceError } from "./errors.js";
import { FIELDS } from "./fields.js";
import { withJson } from "./json.js";
import { leased, Renewal, toTtl } from "./renewal.js";
import { batch } from "./requests/write.js";
import type { Scope } from "./scope.js";

export interface LeaseOptions extends CallOptions {
    /** A human-readable label for the holder. */
    readonly owner?: string | undefined;
}

/** A lease, which is renewed until it is revoked or lost, or the client is closed. */
export class Lease implements AsyncDisposable {
    /** The lease id, with which other processes can attach keys. */
    readonly id: bigint;
    /**
     * A condition that holds only while the lease is alive. The cluster evaluates it, so it is safe even if this
     * process was paused.
     */
    readonly guard: Condition;
    readonly #scope: Scope;
    readonly #renewal: Renewal;

    private constructor(scope: Scope, id: bigint, renewal: Renewal) {
        this.id = id;
        this.guard = { key: renewal.key.toString(), exists: true };
        this.#scope = scope;
        this.#renewal = renewal;
        withJson(this);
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
            throw new ServiceError(
                "ALREADY_EXISTS",
                `the random id of ${key} collides with an existing lease: try again`,
            );
        }
        return new Lease(scope, id, new Renewal(scope, key, ttlMs, sentAt));
    }

    /** Whether the lease is alive as far as this process knows. The result may be outdated immediately. */
    get isAlive(): boolean {
        return this.#renewal.lasts;
    }

    /** Resolves when the lease has ended or may have expired. */
    async lost(options?: Pick<CallOptions, "signal">): Promise<void> {
        checkOptions(options, FIELDS.signal);
        return await this.#renewal.lost(options?.signal);
    }

    /** Revokes the lease, and its keys are deleted within about a second. On failure, the lease is left to expire. */
    async revoke(options?: CallOptions): Promise<void> {
        checkOptions(options, FIELDS.call);
        await this.#renewal.end(this.#scope.deadline(options));
    }

    /** Revokes the lease and ignores errors. */
    [Symbol.asyncDispose](): Promise<void> {
        return this.#renewal.dispose();
    }
}
