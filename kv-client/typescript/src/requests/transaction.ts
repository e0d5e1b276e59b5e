// Serializable transactions with optimistic concurrency control.
//
// A transaction records its reads and buffers its writes. It commits by sending the writes as one batch, conditional on
// the reads being unchanged. On a conflict, the function runs again until the deadline.
//
// Invariants: nothing is written unless all reads are valid at commit; an error from the caller's function is
// propagated only if its reads were consistent.
//
// Not here: the read set and write buffer (footprint).

import { randomBytes } from "node:crypto";
import {
    checkOptions,
    LINEARIZABLE,
    NO_BYTES,
    toBounds,
    toEntry,
    toExpiry,
    toKey,
    toRead,
    toValue,
} from "../arguments.js";
import type { Bounds, Data, Entry, Lifetime } from "../data.js";
import { DeadlineError, hasReason, invalid, KvError } from "../errors.js";
import { execute, knownRoutes } from "../execute.js";
import { FIELDS } from "../fields.js";
import { withJson } from "../json.js";
import { type Binary, compare, encodeRange, fromBinary, isEmpty, toBinary } from "../keys.js";
import type { Scope } from "../scope.js";
import { Deadline, ignore, race, sleepUntil } from "../waiting.js";
import { Footprint, type Found } from "./footprint.js";
import { get, getMany } from "./read.js";
import { PAGE_SIZE, pages, toLimit } from "./scan.js";
import { batch, takeSnapshot } from "./write.js";

/** Longest wait before a transaction runs again. */
const PAUSE_MAX_MS = 100;

/** How long a transaction waits at most for what only helps it. */
const ADVICE_MS = 2000;

/** Most keys that are held for a transaction that runs again. One with more takes its chances. */
const HELD_MAX = 32;

/** Most keys of one scan: as many conditions as a request may hold, less some for other keys. */
const SCANNED_MAX = 4000;

/** The handle through which a transaction's function reads and writes. Invalid once the function has returned. */
export interface Transaction {
    /** Reads a key. Sees the transaction's own writes, which have version 0. */
    get(key: Data): Promise<Entry | undefined>;
    /**
     * Reads up to 4,000 keys in order. A concurrent insert into the range is a conflict (no phantoms); with a limit,
     * the protected range ends at the last returned key. In a hash keyspace, the range must be within one hash tag,
     * such as the prefix `{user1}:`.
     */
    scan(options?: Bounds & { readonly limit?: number | undefined }): Promise<Entry[]>;
    /** Writes a key, if the transaction commits. */
    put(key: Data, value: Data, lifetime?: Lifetime): void;
    /** Deletes a key, if the transaction commits. */
    delete(key: Data): void;
}

export type TransactionFunction<T> = (transaction: Transaction) => T | PromiseLike<T>;

export interface Committed<T> {
    /** The function's return value in the attempt that committed. */
    readonly result: T;
    /** The version of the written keys, or 0 if nothing was written. */
    readonly version: bigint;
}

export async function transact<T>(
    scope: Scope,
    work: TransactionFunction<T>,
    deadline: Deadline,
): Promise<Committed<T>> {
    if (typeof work !== "function") {
        throw invalid("work", "must be a function");
    }
    const signals = [deadline.signal, scope.core.pool.closed];
    const late = (why: string, attempts: number): DeadlineError => {
        scope.core.checkWanted(deadline.signal);
        return new DeadlineError(deadline.timeoutMs, why, { outcome: "NOT_APPLIED", attempts });
    };
    let before: Run | undefined;
    for (let runs = 1; ; runs++) {
        scope.core.checkWanted(deadline.signal);
        const run = new Run(scope, deadline);
        try {
            if (before) {
                await run.prepare(before);
            }
            const ended = await race(run.perform(work), deadline.at, signals);
            if (!ended) {
                scope.core.checkWanted(deadline.signal);
                throw (await run.lateRead()) ?? late("the transaction's function did not end", runs);
            }
            const committed = await run.conclude(ended);
            if (committed) {
                return withJson(committed);
            }
        } finally {
            run.end();
        }
        const pauseMs = Math.min(2 ** runs, PAUSE_MAX_MS) * Math.random();
        if (deadline.remainingMs <= pauseMs) {
            throw late("the transaction kept conflicting with concurrent writes", runs);
        }
        // One that waits for its turn needs no pause.
        if (!run.hadTurn) {
            await sleepUntil(deadline.within(pauseMs), signals);
        }
        before = run;
    }
}

type Ended<T> = { readonly result: T } | { readonly error: unknown };

/** One call of a transaction's function. */
class Run {
    readonly #scope: Scope;
    readonly #deadline: Deadline;
    readonly #footprint = new Footprint();
    /** What was read before it ran, since it was needed the last time. */
    readonly #ahead = new Map<Binary, Found>();
    /** A snapshot if the last run only read, and what it read had changed. */
    #read = LINEARIZABLE;
    /** If not 0: the number under which the keys that it is likely to need are held for it. */
    #reserve = 0n;
    #isOver = false;
    /** The reads under way, as promises that never reject. */
    readonly #reading = new Set<Promise<unknown>>();
    #lateRead: DeadlineError | undefined;

    constructor(scope: Scope, deadline: Deadline) {
        this.#scope = scope;
        this.#deadline = deadline;
    }

    get hadTurn(): boolean {
        return this.#reserve !== 0n;
    }

    /** After a run that only read it gets a snapshot. Otherwise it waits for its turn to have that run's keys. */
    async prepare(before: Run): Promise<void> {
        if (before.#footprint.writes.size === 0) {
            const keepMs = Math.ceil(this.#deadline.remainingMs) || 1;
            // Where no snapshot can be had now it tries as before.
            const at = await takeSnapshot(this.#scope, keepMs, this.#advice(this.#deadline.signal)).catch(ignore);
            this.#read = at === undefined ? LINEARIZABLE : toRead({ mode: "snapshot", at });
            return;
        }
        const { keys, ranges } = before.#footprint.needed();
        if (keys.length + ranges.length > HELD_MAX) {
            return;
        }
        this.#reserve = randomBytes(8).readBigUInt64BE() | 1n;
        await this.#takeTurn([...new Set([...keys, ...ranges])].sort(compare), this.#advice(this.#deadline.signal));
        await Promise.all(keys.map(async (key) => this.#ahead.set(key, await this.#fetch(key, this.#reserve))));
    }

    async perform<T>(work: TransactionFunction<T>): Promise<Ended<T>> {
        const transaction: Transaction = {
            get: (key) => this.#follow(this.#get(key)),
            scan: (options = {}) => this.#follow(this.#scan(options)),
            put: (key, value, lifetime) => {
                checkOptions(lifetime, FIELDS.transactionPut);
                this.#open().writes.set(toBinary(toKey(key)), {
                    value: toValue(value),
                    expiry: toExpiry(lifetime),
                    etcd: undefined,
                });
            },
            delete: (key) => {
                this.#open().writes.set(toBinary(toKey(key)), null);
            },
        };
        try {
            const result = await work(transaction);
            if (this.#reading.size > 0) {
                throw invalid("transaction", "its function returned while a read was pending: await each get and scan");
            }
            return { result };
        } catch (error) {
            return { error };
        } finally {
            this.#isOver = true;
        }
    }

    /** Commits, or throws the function's error; undefined if it has to run again. */
    async conclude<T>(ended: Ended<T>): Promise<Committed<T> | undefined> {
        const footprint = this.#footprint;
        if (footprint.isTorn) {
            return undefined;
        }
        if ("error" in ended) {
            // What it went by may never have been so. Where that cannot be found out, only our own errors stand.
            const holds = await this.#holds().catch((unknown: unknown) => {
                throw ended.error instanceof KvError ? ended.error : unknown;
            });
            if (holds) {
                throw ended.error;
            }
            return undefined;
        }
        if (footprint.writes.size === 0) {
            return (await this.#holds()) ? { result: ended.result, version: 0n } : undefined;
        }
        const writes = {
            conditions: footprint.conditions(),
            operations: footprint.operations(),
            reserve: this.#reserve,
        };
        const written = await batch(this.#scope, writes, this.#deadline);
        return written.applied ? { result: ended.result, version: written.version } : undefined;
    }

    /** Once the time is up, which ends all reads: the error of one that ran out of it, and says who was asked. */
    async lateRead(): Promise<DeadlineError | undefined> {
        this.#isOver = true;
        await Promise.all(this.#reading);
        return this.#lateRead;
    }

    /** Others have their turn. Nobody waits for that: if it fails, the turn runs out. */
    end(): void {
        this.#isOver = true;
        if (this.hadTurn) {
            void this.#takeTurn([], new Deadline(ADVICE_MS));
        }
    }

    /** A function that throws while another of its reads is under way never awaits that one, which must not end the program. */
    #follow<T>(read: Promise<T>): Promise<T> {
        // In one step, so that the read counts as ended before whoever awaits it goes on.
        const ended: Promise<unknown> = read.then(
            () => this.#reading.delete(ended),
            (error: unknown) => {
                this.#lateRead ??= error instanceof DeadlineError ? error : undefined;
                this.#reading.delete(ended);
            },
        );
        this.#reading.add(ended);
        return read;
    }

    #open(): Footprint {
        if (this.#isOver) {
            throw invalid("transaction", "has ended: use it only until its function has ended, and await its reads");
        }
        return this.#footprint;
    }

    async #get(given: Data): Promise<Entry | undefined> {
        const key = toBinary(toKey(given));
        const known = this.#open().look(key);
        if (known !== undefined) {
            return known ?? undefined;
        }
        const ahead = this.#ahead.get(key);
        const found = ahead === undefined ? await this.#fetch(key, 0n) : ahead;
        const footprint = this.#open();
        footprint.requests++;
        footprint.noteRead(key, found);
        return found ? withJson({ ...found, value: Buffer.from(found.value) }) : undefined;
    }

    async #fetch(key: Binary, reserve: bigint): Promise<Found> {
        const found = await get(this.#scope, fromBinary(key), { read: this.#read, deadline: this.#deadline, reserve });
        return found ? toEntry(found) : null;
    }

    async #scan(options: Bounds & { readonly limit?: number | undefined }): Promise<Entry[]> {
        checkOptions(options, FIELDS.transactionScan);
        const bounds = toBounds(options);
        const limit = toLimit(options.limit);
        const range = bounds.keys;
        // Some of what is found may be deleted by the transaction itself.
        const wanted = limit + this.#open().deletedWithin(range);
        if (limit === 0) {
            return [];
        }
        if (isEmpty(range)) {
            throw invalid("end", "must come after start");
        }
        if (!encodeRange(await knownRoutes(this.#scope, this.#deadline), range)) {
            throw invalid(
                "prefix",
                'in a hash keyspace, a transaction can scan only one hash tag, such as the prefix "{user1}:"',
            );
        }
        const plan = { bounds, read: this.#read, reserve: this.#reserve, deadline: () => this.#deadline };
        const found: Entry[] = [];
        for await (const page of pages(this.#scope, {
            ...plan,
            limit: Math.min(wanted, SCANNED_MAX + 1),
            pageSize: PAGE_SIZE,
            keysOnly: false,
        })) {
            found.push(...page);
            this.#open().requests++;
        }
        if (found.length > SCANNED_MAX) {
            throw invalid(
                "limit",
                `a transaction reads at most ${SCANNED_MAX} keys of a range; use a snapshot to read more`,
            );
        }
        const last = found.length === wanted ? found.at(-1) : undefined;
        const read = last ? { start: range.start, end: `${toBinary(last.key)}\0` } : range;
        this.#open().noteRange(read, found);
        return this.#footprint.within(read).slice(0, limit);
    }

    /** Whether all that was read was so at one moment. What one request read was. */
    async #holds(): Promise<boolean> {
        const { reads, ranges, requests } = this.#footprint;
        if (requests < 2 || this.#read !== LINEARIZABLE) {
            return true;
        }
        if (ranges.length > 0) {
            return this.#holdsAtOnce();
        }
        const reading = { read: LINEARIZABLE, deadline: this.#deadline };
        const { found, isAtOnce } = await getMany(this.#scope, [...reads.keys()].map(fromBinary), reading);
        if (![...reads].every(([key, then]) => then?.version === found.get(key)?.commitTimestamp)) {
            return false;
        }
        // A key that has the same version twice had it all the while. One that was missing twice may have come and gone.
        return isAtOnce || found.size === reads.size || this.#holdsAtOnce();
    }

    /** The same by the shards' logs, as for a write. Of more than a request may ask it is not known: a snapshot is next. */
    async #holdsAtOnce(): Promise<boolean> {
        const writes = { conditions: this.#footprint.conditions(), operations: [], reserve: this.#reserve };
        try {
            return (await batch(this.#scope, writes, this.#deadline)).applied;
        } catch (error) {
            if (hasReason(error, "INVALID_REQUEST") && this.#footprint.writes.size === 0) {
                return false;
            }
            throw error;
        }
    }

    /** Waits for its turn; without keys, ends it. Without its turn a transaction takes its chances. */
    async #takeTurn(held: readonly Binary[], deadline: Deadline): Promise<void> {
        const keys = held.map(fromBinary);
        await execute(this.#scope, "takeTurn", {
            kind: "read",
            // All ask the same node.
            target: NO_BYTES,
            bytes: held.join("").length,
            deadline,
            message: (header) => ({
                $case: "takeTurn",
                value: { header: { ...header, reserve: this.#reserve }, keys },
            }),
        }).catch(ignore);
    }

    #advice(signal: AbortSignal | undefined): Deadline {
        return new Deadline(Math.min(this.#deadline.remainingMs, ADVICE_MS), signal);
    }
}
