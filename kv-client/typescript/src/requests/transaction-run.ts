// One call of a transaction's function: its reads, and the validation or commit that follows.
//
// Invariants: nothing is written unless all reads are valid at commit; an error from the caller's function is
// propagated only if its reads were consistent.
//
// Not here: retrying after a conflict (transaction), the read set and write buffer (footprint).

import { randomBytes } from "node:crypto";
import {
    checkFlag,
    checkOptions,
    LINEARIZABLE,
    NO_BYTES,
    toAdd,
    toBounds,
    toCondition,
    toExpiry,
    toKey,
    toRead,
    toValue,
} from "../arguments.js";
import type { Data, Entry } from "../data.js";
import {
    DeadlineError,
    hasReason,
    invalid,
    KeyspaceReplacedError,
    KvError,
    OutOfBoundsError,
    ServiceError,
} from "../errors.js";
import { execute, knownRoutes } from "../execute.js";
import { FIELDS } from "../fields.js";
import type * as pb from "../generated/kv/v1/kv.js";
import {
    type Binary,
    compare,
    encodeRange,
    fromBinary,
    isEmpty,
    type KeyRange,
    type Layout,
    toBinary,
} from "../keys.js";
import { Routes } from "../routes.js";
import type { Scope } from "../scope.js";
import { Deadline, ignore } from "../waiting.js";
import { Footprint, type Found, quoted, toEntryCopy } from "./footprint.js";
import { get, getMany } from "./read.js";
import { PAGE_SIZE, pages, toLimit } from "./scan.js";
import type {
    ActiveTransaction,
    Committed,
    TransactionPutOptions,
    TransactionScanOptions,
    Work,
} from "./transaction-types.js";
import { batch, takeSnapshot } from "./write.js";

/** How long a transaction waits at most for what only helps it. */
const ADVICE_MS = 2000;

/** Most keys that are held for a transaction that runs again. One with more takes its chances. */
const HELD_MAX = 32;

/** Most keys of one scan: as many conditions as a request may hold, less some for other keys. */
const SCANNED_MAX = 4000;

/** How the function ended. */
export type Ended<T> = { readonly result: T } | { readonly error: unknown };

export class Run {
    /** Bound to its keyspace while the run reads a snapshot, because no validation follows those reads. */
    #scope: Scope;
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
    /** Ends the transaction even if the function catches it. */
    #replaced: KeyspaceReplacedError | undefined;
    #thrown: unknown;

    constructor(scope: Scope, deadline: Deadline) {
        this.#scope = scope;
        this.#deadline = deadline;
    }

    get hadTurn(): boolean {
        return this.#reserve !== 0n;
    }

    /** After a run that only read it gets a snapshot. Otherwise it waits for its turn to have that run's keys. */
    async prepare(before: Run): Promise<void> {
        if (before.#footprint.isReadOnly) {
            const keepMs = Math.ceil(this.#deadline.remainingMs) || 1;
            const bound = this.#scope.boundTo(await knownRoutes(this.#scope, this.#deadline));
            // Where no snapshot can be had now it tries as before.
            const at = await takeSnapshot(bound, keepMs, this.#advice(this.#deadline.signal)).catch(ignore);
            if (at !== undefined) {
                this.#scope = bound;
                this.#read = toRead({ mode: "snapshot", at });
            }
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

    async perform<T>(work: Work<T>): Promise<Ended<T>> {
        const transaction: ActiveTransaction = {
            get: (key) => this.#follow(this.#get(key)),
            scan: (options = {}) => this.#follow(this.#scan(options)),
            put: (key, value, options = {}) => {
                checkOptions(options, FIELDS.transactionPut);
                this.#open().put(toBinary(toKey(key)), { value: toValue(value), expiry: toPutExpiry(options) });
            },
            delete: (key) => this.#open().delete(toBinary(toKey(key))),
            add: (key, delta, options) => {
                checkOptions(options, FIELDS.transactionAdd);
                this.#open().add(toAdd(toKey(key), { ...options, delta }, ""));
            },
            require: (condition) => {
                this.#open().required.push(toCondition(condition, "condition"));
            },
        };
        try {
            const result = await work(transaction);
            if (this.#reading.size > 0) {
                throw invalid("transaction", "its function returned while a read was pending: await each get and scan");
            }
            return { result };
        } catch (error) {
            this.#thrown = error;
            return { error };
        } finally {
            this.#isOver = true;
        }
    }

    /** Commits, or throws the function's error; undefined if it has to run again. */
    async conclude<T>(ended: Ended<T>): Promise<Committed<T> | undefined> {
        const footprint = this.#footprint;
        if (this.#replaced) {
            throw this.#replaced;
        }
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
        if (footprint.isReadOnly) {
            return (await this.#holds()) ? { result: ended.result, version: 0n } : undefined;
        }
        const version = await this.#commit();
        return version === undefined ? undefined : { result: ended.result, version };
    }

    /** Whether the function threw this timeout of some other call, which says nothing about the transaction. */
    isForeign(error: DeadlineError): boolean {
        return error === this.#thrown && error !== this.#lateRead;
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

    /** Returns the version of the writes, or undefined after a conflict. */
    async #commit(): Promise<bigint | undefined> {
        const footprint = this.#footprint;
        await Promise.all(
            footprint.unknownExpiries().map(async (key) => footprint.noteRead(key, await this.#find(key))),
        );
        const reads = footprint.readConditions();
        const operations = footprint.operations();
        const writes = { conditions: [...reads, ...footprint.required], operations, reserve: this.#reserve };
        let refusal: KvError;
        try {
            const written = await batch(this.#scope, writes, this.#deadline, footprint.writeCount);
            if (written.applied) {
                return operations.length > 0 ? written.version : 0n;
            }
            const failed = footprint.required[written.failedCondition - reads.length];
            if (!failed) {
                return undefined;
            }
            const message = `a required condition on key ${quoted(toBinary(failed.key))} does not hold`;
            refusal = new ServiceError("REFUSED", message, { outcome: "NOT_APPLIED", attempts: 1 });
        } catch (error) {
            if (!(error instanceof OutOfBoundsError)) {
                throw error;
            }
            refusal = error;
        }
        // Across shards, a node may report the refusal although a read has changed too.
        if (reads.length > 0 && !(await this.#holdsAtOnce())) {
            return undefined;
        }
        throw refusal;
    }

    /** A function that throws while another of its reads is under way never awaits that one, which must not end the program. */
    #follow<T>(read: Promise<T>): Promise<T> {
        // In one step, so that the read counts as ended before whoever awaits it goes on.
        const ended: Promise<unknown> = read.then(
            () => this.#reading.delete(ended),
            (error: unknown) => {
                this.#lateRead ??= error instanceof DeadlineError ? error : undefined;
                this.#replaced ??= error instanceof KeyspaceReplacedError ? error : undefined;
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
        const found = await this.#find(key);
        const footprint = this.#open();
        footprint.requests++;
        footprint.noteRead(key, found);
        return found ? toEntryCopy(key, found) : undefined;
    }

    async #find(key: Binary): Promise<Found> {
        const ahead = this.#ahead.get(key);
        return ahead === undefined ? await this.#fetch(key, 0n) : ahead;
    }

    async #fetch(key: Binary, reserve: bigint): Promise<Found> {
        return (
            (await get(this.#scope, fromBinary(key), { read: this.#read, deadline: this.#deadline, reserve })) ?? null
        );
    }

    async #scan(options: TransactionScanOptions): Promise<Entry[]> {
        checkOptions(options, FIELDS.transactionScan);
        const reverse = Boolean(options.reverse);
        const bounds = toBounds(options);
        const limit = toLimit(options.limit);
        const range = bounds.keys;
        this.#open().checkScannable(range);
        // Some of what is found may be deleted by the transaction itself.
        const wanted = limit + this.#open().deletedWithin(range);
        if (limit === 0) {
            return [];
        }
        if (isEmpty(range)) {
            throw invalid("end", "must come after start");
        }
        await this.#checkLayout(range, reverse);
        const plan = { bounds, reverse, read: this.#read, reserve: this.#reserve, deadline: () => this.#deadline };
        const found: pb.KeyValue[] = [];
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
        const read = last ? rangeThrough(range, toBinary(last.key), reverse) : range;
        this.#open().noteRange(read, found);
        const entries = this.#footprint.within(read);
        return (reverse ? entries.reverse() : entries).slice(0, limit);
    }

    async #checkLayout(range: KeyRange, reverse: boolean): Promise<void> {
        const refusal = layoutRefusal(await knownRoutes(this.#scope, this.#deadline), range, reverse);
        if (!refusal) {
            return;
        }
        // The cached routes may be those of a deleted keyspace of the other kind.
        const current = await this.#scope.routes.refresh(this.#deadline.within(ADVICE_MS), this.#deadline.signal);
        if (!(current instanceof Routes) || layoutRefusal(current, range, reverse)) {
            throw refusal;
        }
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
        if (![...reads].every(([key, then]) => then?.commitTimestamp === found.get(key)?.commitTimestamp)) {
            return false;
        }
        // A key that has the same version twice had it all the while. One that was missing twice may have come and gone.
        return isAtOnce || found.size === reads.size || this.#holdsAtOnce();
    }

    /** The same by the shards' logs, as for a write. Of more than a request may ask it is not known: a snapshot is next. */
    async #holdsAtOnce(): Promise<boolean> {
        const writes = { conditions: this.#footprint.readConditions(), operations: [], reserve: this.#reserve };
        try {
            return (await batch(this.#scope, writes, this.#deadline)).applied;
        } catch (error) {
            if (hasReason(error, "INVALID_REQUEST") && this.#footprint.isReadOnly) {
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

function toPutExpiry(options: TransactionPutOptions): pb.Expiry | "keep" | undefined {
    const expiry = toExpiry(options);
    if (!checkFlag("keepTtl", options.keepTtl ?? false)) {
        return expiry;
    }
    if (expiry) {
        throw invalid("keepTtl", "cannot be combined with ttlMs or a lease");
    }
    return "keep";
}

/** Returns the part of a range that a scan has read once it has reached the key `last`. */
function rangeThrough({ start, end }: KeyRange, last: Binary, reverse: boolean): KeyRange {
    return reverse ? { start: last, end } : { start, end: `${last}\0` };
}

function layoutRefusal(layout: Layout, range: KeyRange, reverse: boolean): KvError | undefined {
    if (reverse && layout.isHashed) {
        return invalid("reverse", "needs a range keyspace");
    }
    const why = 'in a hash keyspace, a transaction can scan only one hash tag, such as the prefix "{user1}:"';
    return encodeRange(layout, range) ? undefined : invalid("prefix", why);
}
