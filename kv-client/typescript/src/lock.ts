// Distributed locks, shared by the clients of all languages. A lock is a queue of claims, each a key that its owner
// renews.
//
// A paused holder may not know that its claim has expired, so protected writes must be conditional on the lock's guard.
//
// Invariant: a call that fails to acquire the lock stops renewing its claim.
//
// Not here: determining the holders (claims).

import { randomBytes } from "node:crypto";
import { checkOptions, checkText, NO_BYTES, putting, toExpiry, toKey, toValue } from "./arguments.js";
import { type Claim, describeClaim, type LockMode, readClaims } from "./claims.js";
import type { CallOptions, Condition } from "./data.js";
import { DeadlineError, hasReason, KvError, ServiceError } from "./errors.js";
import { FIELDS } from "./fields.js";
import { withJson } from "./json.js";
import { leased, Renewal, toTtl } from "./renewal.js";
import { Scan } from "./requests/scan.js";
import { Watch } from "./requests/watch.js";
import { batch, remove } from "./requests/write.js";
import type { Scope } from "./scope.js";
import { Deadline, ignore, race, sleepUntil } from "./waiting.js";

const TTL_MS = 10_000;

/** Before another look, if one failed. */
const PAUSE_MS = 100;

/** A call that fails waits so long for its claim to be taken back. */
const WITHDRAW_MS = 1000;

/** `timeoutMs` applies to each request, not to the wait for the lock. `signal` aborts the wait. */
export interface LockOptions extends CallOptions {
    /** Defaults to exclusive. */
    readonly mode?: LockMode | undefined;
    /** A human-readable label for the holder. */
    readonly owner?: string | undefined;
    /** How long a holder keeps the lock after its last renewal. The default is 10 s and the minimum is 1 s. */
    readonly ttlMs?: number | undefined;
}

export interface TryLockOptions extends LockOptions {
    /** How long to wait for the lock. By default, the call does not wait. */
    readonly waitMs?: number | undefined;
}

/** A distributed lock, held until it is released or lost, or the client is closed. */
export class Lock implements AsyncDisposable {
    /**
     * The fencing token, which is higher for each later holder. External systems should remember the highest token they
     * have seen and reject lower ones.
     */
    readonly token: bigint;
    /**
     * A condition that holds only while the lock is held. The cluster evaluates it, so it is safe even if this process
     * was paused.
     */
    readonly guard: Condition;
    readonly #scope: Scope;
    readonly #renewal: Renewal;

    /** @internal */
    constructor(scope: Scope, token: bigint, renewal: Renewal) {
        this.token = token;
        this.guard = withJson({ key: renewal.key.toString(), version: token });
        this.#scope = scope;
        this.#renewal = renewal;
        withJson(this);
    }

    /** Whether the lock is held as far as this process knows. The result may be outdated immediately. */
    get isHeld(): boolean {
        return this.#renewal.lasts;
    }

    /** Resolves when the lock is released, is lost or may have expired. */
    async lost(options?: Pick<CallOptions, "signal">): Promise<void> {
        checkOptions(options, FIELDS.signal);
        return await this.#renewal.lost(options?.signal);
    }

    /** Releases the lock. On failure, the lock is freed when its claim expires. */
    async release(options?: CallOptions): Promise<void> {
        checkOptions(options, FIELDS.call);
        await this.#renewal.end(this.#scope.deadline(options));
    }

    /** Releases the lock and ignores errors. */
    [Symbol.asyncDispose](): Promise<void> {
        return this.#renewal.dispose();
    }
}

/** A claim expired while it waited for the lock. */
export class ClaimExpiredError extends ServiceError {}

/** The claims of one lock. */
export class Queue {
    readonly #scope: Scope;
    readonly #name: string;
    /** The braces put all keys of a lock into one shard of a hash keyspace. */
    readonly #common: string;
    readonly #call: CallOptions;

    constructor(scope: Scope, name: string, { timeoutMs, signal }: CallOptions, common?: string) {
        this.#scope = scope;
        this.#name = checkText("name", name);
        this.#common = common ?? `lock:{${name}}`;
        this.#call = { timeoutMs, signal };
    }

    async claims(call: CallOptions = this.#call): Promise<Claim[]> {
        return readClaims(await new Scan(this.#scope, { ...call, prefix: `${this.#common}:` }).toArray());
    }

    /** Yields the current claims, and again after each change. Continues through outages and compactions. */
    async *changes(): AsyncGenerator<Claim[], never, undefined> {
        for (;;) {
            let watch: Watch | undefined;
            try {
                // Watch before reading, so that no change is missed.
                watch = await this.#watchClaims(this.#call);
                do {
                    yield await this.claims();
                } while (!(await watch.next()).done);
            } catch (error) {
                if (!isTransient(error)) {
                    throw error;
                }
            } finally {
                await watch?.close();
            }
            await sleepUntil(performance.now() + PAUSE_MS, [this.#call.signal, this.#scope.core.pool.closed]);
        }
    }

    /** Waits indefinitely, and therefore always returns the lock. */
    async lock(options: LockOptions): Promise<Lock> {
        return (await this.acquire(options, Number.POSITIVE_INFINITY)) as Lock;
    }

    /** Takes a place and waits for its turn; undefined if others held the lock for all of the wait. */
    async acquire(options: LockOptions, waitMs: number): Promise<Lock | undefined> {
        const wait = new Deadline(waitMs);
        const key = toKey(`${this.#common}:${randomBytes(8).toString("hex")}`, "name");
        const ttlMs = toTtl(options.ttlMs ?? TTL_MS);
        const sentAt = performance.now();
        const token = await this.#claim(key, ttlMs, options);
        const renewal = new Renewal(this.#scope, key, ttlMs, sentAt);
        try {
            if (await this.#awaitTurn(token, wait)) {
                return new Lock(this.#scope, token, renewal);
            }
        } catch (error) {
            await withdraw(renewal.end(this.#scope.deadline()));
            throw error;
        }
        await renewal.end(this.#scope.deadline({ timeoutMs: this.#call.timeoutMs }));
        return undefined;
    }

    async #claim(
        key: Buffer,
        ttlMs: number,
        { mode = "exclusive", owner = `process ${process.pid}` }: LockOptions,
    ): Promise<bigint> {
        const operations = [
            // All write this key, so that whoever comes later has a higher version, also where claims lie in several shards.
            putting(Buffer.from(this.#common), NO_BYTES, toExpiry({ ttlMs })),
            putting(key, toValue(describeClaim(mode, owner), "owner"), leased(ttlMs)),
        ];
        try {
            const written = await batch(this.#scope, { conditions: [], operations }, this.#scope.deadline(this.#call));
            if (!written.applied) {
                throw new ServiceError("INTERNAL", "a batch without conditions was refused");
            }
            return written.version;
        } catch (error) {
            if (error instanceof KvError && error.outcome === "UNKNOWN") {
                await withdraw(remove(this.#scope, key, this.#scope.deadline()));
            }
            throw error;
        }
    }

    /** The claim keeps its place while the cluster cannot be asked. */
    async #awaitTurn(token: bigint, wait: Deadline): Promise<boolean> {
        const { core, routes } = this.#scope;
        const { signal } = this.#call;
        const isForeign = (address: string): boolean => {
            const node = core.pool.get(address);
            return (node.mismatch() ?? node.untrusted()) !== undefined;
        };
        for (;;) {
            try {
                // If another cluster has replaced this one, reads only time out, whereas a watch reports it.
                if (wait.remainingMs > 0 && core.addresses(routes.known).some(isForeign)) {
                    return await this.#watchUntil(token, wait);
                }
                // A lock that is free needs no watch, and is had however short the wait is.
                return (await this.#holds(token, this.#call)) || (await this.#watchUntil(token, wait));
            } catch (error) {
                if (!isTransient(error) || (error instanceof DeadlineError && wait.remainingMs === 0)) {
                    throw error;
                }
                await sleepUntil(wait.within(PAUSE_MS), [signal, core.pool.closed]);
            }
        }
    }

    async #watchUntil(token: bigint, wait: Deadline): Promise<boolean> {
        if (wait.remainingMs === 0) {
            return false;
        }
        const waiting = new AbortController();
        const watching = this.#watch(token, { ...this.#call, signal: waiting.signal });
        try {
            const holds = await race(watching, wait.at, [this.#call.signal]);
            this.#scope.core.checkWanted(this.#call.signal);
            return holds ?? false;
        } finally {
            waiting.abort();
        }
    }

    async #watch(token: bigint, call: CallOptions): Promise<true> {
        // From before the look, so that nothing is missed in between.
        const watch = await this.#watchClaims(call);
        while (!(await this.#holds(token, call))) {
            // Nothing but the end of others' claims brings the turn.
            let commit = await watch.next();
            while (commit.value?.events.every(({ value }) => value !== undefined)) {
                commit = await watch.next();
            }
        }
        return true;
    }

    #watchClaims(call: CallOptions): Promise<Watch> {
        return Watch.start(this.#scope, { ...call, prefix: `${this.#common}:`, keysOnly: true });
    }

    async #holds(token: bigint, call: CallOptions): Promise<boolean> {
        const own = (await this.claims(call)).find((claim) => claim.token === token);
        if (!own) {
            throw new ClaimExpiredError("NOT_FOUND", `the claim of lock "${this.#name}" expired while it waited`);
        }
        return own.holds;
    }
}

function isTransient(error: unknown): boolean {
    return error instanceof DeadlineError || hasReason(error, "POSITION_COLLECTED");
}

/** The removal of a claim goes on after its caller has left. If it fails, the claim expires. */
async function withdraw(removal: Promise<unknown>): Promise<void> {
    await race(removal.catch(ignore), performance.now() + WITHDRAW_MS, []);
}
