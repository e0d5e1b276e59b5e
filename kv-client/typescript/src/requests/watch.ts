// Watches, which stream changes as they are committed.
//
// Invariants: the changes of a key arrive exactly once and in order, even across node and connection failures, or the
// watch ends with an error; the changes that one request made in a shard arrive together; the position covers only the
// changes that the caller has consumed.
//
// Not here: one subscription at a node (watch-feed), the unread changes (watch-buffer).

import { isUint8Array } from "node:util/types";
import { toBounds, toEntry, toKey, toVersion } from "../arguments.js";
import type { Link } from "../connection/link.js";
import { nextTimeoutMs } from "../connection/timeouts.js";
import type { Bounds, CallOptions, Data, Entry } from "../data.js";
import { DeadlineError, invalid, type KvError, UNSENT, UnreachableError } from "../errors.js";
import { ErrorResponse, Failure, lost, type Silence, timedOut, unsupported } from "../failure.js";
import type * as pb from "../generated/kv/v1/kv.js";
import { withJson } from "../json.js";
import { isEmpty, type KeyRange, rangeOf } from "../keys.js";
import { Positions } from "../positions.js";
import type { Scope } from "../scope.js";
import { Troubles } from "../trouble.js";
import { Deadline, onAbort, race, sleepUntil } from "../waiting.js";
import type { ChangeBatch } from "./watch-buffer.js";
import { Feed, type FeedEnd } from "./watch-feed.js";
import { isBehind, Search } from "./watch-search.js";

/** Between two tries to find a node that goes on, up to the longer. */
const PAUSE_MIN_MS = 20;
const PAUSE_MAX_MS = 1000;

const RESUME_REASONS = { disconnected: "its stream broke", full: "its buffer was full" };

/** `timeoutMs` applies only to starting the watch. `signal` also ends a running watch. */
export interface WatchOptions extends Bounds, CallOptions {
    /** A single key to watch, instead of a prefix or range. */
    readonly key?: Data | undefined;
    readonly keysOnly?: boolean | undefined;
    /** Includes each key's previous entry in events. Requires a keyspace with retention. */
    readonly previous?: boolean | undefined;
    /** Resumes from the `position` of an earlier watch of the same keys, from a client in any language. */
    readonly after?: Uint8Array | undefined;
    /** Delivers exactly the changes after a snapshot or version, to follow a listing without a gap. */
    readonly afterVersion?: { readonly at: bigint } | bigint | undefined;
}

/** A change to one key. */
export interface WatchEvent {
    readonly key: Buffer;
    /** The new value, or undefined if the key was deleted or has expired. */
    readonly value: Buffer | undefined;
    readonly version: bigint;
    /** The previous entry, if the watch requested it and the key existed. */
    readonly previous: Entry | undefined;
}

/** The changes that one request made to the watched keys in one shard. */
export interface Commit {
    readonly events: readonly WatchEvent[];
}

/** A commit, which may be empty, and where the watch has come to with it. */
interface Step {
    readonly events: WatchEvent[];
    readonly range: KeyRange | undefined;
    readonly place: bigint;
}

/**
 * Delivers changes one commit at a time. If its node fails, it retries indefinitely to resume on another. It fails with
 * the reason `POSITION_COLLECTED` if the changes that it missed have been compacted, or with `CLUSTER_MISMATCH` if
 * another cluster has replaced the client's (`UNREACHABLE` if that cluster has another CA). Leaving a `for await` loop
 * closes the watch.
 *
 * A watch that is not read delays no other. It stops when its buffer is full, and resumes when the buffer has been read.
 */
export class Watch implements AsyncIterableIterator<Commit>, AsyncDisposable {
    readonly #scope: Scope;
    readonly #start: Omit<pb.StartWatch, "header" | "after">;
    readonly #signal: AbortSignal | undefined;
    readonly #stopping = new AbortController();
    readonly #unlisten: (() => void) | undefined;
    readonly #commits = this.#follow();
    #positions: Positions;
    #feed: Feed | undefined;

    private constructor(scope: Scope, options: WatchOptions, signal: AbortSignal | undefined, slots?: pb.SlotRange) {
        const { keysOnly, previous, after } = options;
        const wishes = {
            keysOnly: Boolean(keysOnly),
            previous: Boolean(previous),
            withoutPuts: false,
            withoutDeletes: false,
        };
        this.#scope = scope;
        this.#start = {
            keys: toKeys(options),
            slots,
            afterTimestamp: toAfterTimestamp(options),
            creditBytes: 0,
            ...wishes,
        };
        this.#positions = toPositions(after);
        this.#signal = signal;
        this.#unlisten = signal && onAbort(signal, () => this.#stop());
    }

    /** @internal */
    static async start(scope: Scope, options: WatchOptions, slots?: pb.SlotRange): Promise<Watch> {
        const deadline = scope.deadline(options);
        const watch = new Watch(scope, options, deadline.signal, slots);
        try {
            await watch.#open(deadline);
            return watch;
        } catch (error) {
            watch.#stop();
            throw error;
        }
    }

    /** The position after the commits delivered so far. Store it, and pass it as `after` to resume. */
    get position(): Buffer {
        return this.#positions.store();
    }

    next(): Promise<IteratorResult<Commit, undefined>> {
        return this.#commits.next();
    }

    async return(): Promise<IteratorResult<Commit, undefined>> {
        await this.close();
        return { done: true, value: undefined };
    }

    /** Closes the watch and ends any loop that is waiting for the next commit. */
    async close(): Promise<void> {
        this.#stop();
        await this.#commits.return(undefined);
    }

    [Symbol.asyncIterator](): this {
        return this;
    }

    [Symbol.asyncDispose](): Promise<void> {
        return this.close();
    }

    #stop(): void {
        this.#stopping.abort();
        this.#unlisten?.();
        this.#drop();
    }

    #drop(): void {
        this.#feed?.close();
        this.#feed = undefined;
    }

    /** False once it was closed; throws if it was aborted, or the client closed. */
    #goesOn(): boolean {
        const isClosed = this.#stopping.signal.aborted && !this.#signal?.aborted;
        if (!isClosed) {
            this.#scope.core.checkWanted(this.#signal);
        }
        return !isClosed;
    }

    async *#follow(): AsyncGenerator<Commit, undefined, undefined> {
        try {
            while (this.#goesOn()) {
                for (const { events, range, place } of await this.#receive()) {
                    if (!this.#goesOn()) {
                        return;
                    }
                    if (range) {
                        this.#positions.reach(range, place);
                    }
                    if (events.length > 0) {
                        yield { events };
                    }
                }
            }
            return;
        } finally {
            this.#stop();
        }
    }

    /** Waits for the next whole commits. Returns none if the watch had to resume. */
    async #receive(): Promise<Step[]> {
        const received = (await this.#feed?.next()) ?? "closed";
        if (typeof received === "string" || received instanceof ErrorResponse) {
            await this.#resume(received);
            return [];
        }
        return toSteps(received);
    }

    async #resume(end: FeedEnd): Promise<void> {
        this.#drop();
        // Where what proved who this client is has expired, it proves it again.
        if (end instanceof ErrorResponse && end.reason !== "UNAUTHENTICATED" && isFinal(end)) {
            throw end.toError(UNSENT);
        }
        if (end === "closed" || !this.#goesOn()) {
            return;
        }
        const { core, name } = this.#scope;
        const why = end instanceof ErrorResponse ? end.message : RESUME_REASONS[end];
        core.settings.logger?.debug(`resuming a watch in ${name}: ${why}`);
        if (end !== "full") {
            await this.#pause(performance.now() + PAUSE_MIN_MS * Math.random());
        }
        await this.#open(new Deadline(Number.POSITIVE_INFINITY));
    }

    /** Finds a node that goes on where the caller is. */
    async #open(deadline: Deadline): Promise<void> {
        const { core, routes } = this.#scope;
        const troubles = new Troubles();
        const search = new Search();
        let attempts = 0;
        let timeoutMs = core.settings.attemptTimeoutMs;
        for (let pauseMs = PAUSE_MIN_MS; ; pauseMs = Math.min(pauseMs * 2, PAUSE_MAX_MS)) {
            const answers: (ErrorResponse | undefined)[] = [];
            let untrusted: Silence | undefined;
            for (const address of core.addresses(routes.known)) {
                if (!this.#goesOn()) {
                    return;
                }
                if (deadline.remainingMs === 0) {
                    const late = new DeadlineError(deadline.timeoutMs, troubles.describe(), { ...UNSENT, attempts });
                    throw evidenceError(search.evidence, attempts) ?? late;
                }
                attempts++;
                const began = performance.now();
                const failure = await this.#ask(address, deadline.within(timeoutMs));
                if (!failure) {
                    return;
                }
                timeoutMs = nextTimeoutMs(timeoutMs, performance.now() - began);
                troubles.note(address, failure);
                answers.push(this.#answerOf(address, failure));
                untrusted ??= core.pool.get(address).untrusted();
                if (failure instanceof ErrorResponse && isFinal(failure)) {
                    throw failure.toError({ ...UNSENT, attempts });
                }
            }
            const end = evidenceError(search.afterRound(answers, untrusted, performance.now()), attempts);
            if (end) {
                throw end;
            }
            await this.#pause(deadline.within(pauseMs));
        }
    }

    /** Undefined for a silent node. A node of another cluster is not asked every time, but its last answer counts. */
    #answerOf(address: string, failure: Failure): ErrorResponse | undefined {
        return failure instanceof ErrorResponse ? failure : this.#scope.core.pool.get(address).mismatch();
    }

    async #ask(address: string, until: number): Promise<Failure | undefined> {
        const { core } = this.#scope;
        const node = core.pool.get(address);
        const link = await node.link(until, this.#stopping.signal);
        if (link instanceof Failure) {
            return link;
        }
        const asking = new AbortController();
        const started = link.authorized((bearer) => this.#startAt(link, bearer, asking.signal), until);
        const positions = (await race(started, until, [this.#stopping.signal])) ?? timedOut(address, true);
        asking.abort();
        if (positions instanceof Failure) {
            this.#drop();
            return node.withoutStrangers(positions);
        }
        link.accepted();
        this.#positions = positions;
        // From now on, the positions say where to resume.
        this.#start.afterTimestamp = 0n;
        core.answered(address);
        return undefined;
    }

    async #startAt(link: Link, bearer: string, givenUp: AbortSignal): Promise<Positions | Failure> {
        const { channel } = link;
        if (givenUp.aborted || this.#stopping.signal.aborted) {
            return timedOut(channel.address, false);
        }
        const { core, wireName } = this.#scope;
        const header = { ...core.header(wireName, 0), timeoutMs: 0, wrongNode: 0 } as const;
        const start = { ...this.#start, header, after: this.#positions.toWire() };
        this.#feed = new Feed(core, link, bearer, start);
        const started = await this.#feed.confirmation;
        if (started instanceof Failure) {
            return started;
        }
        if (started && started.afterTimestamp !== start.afterTimestamp) {
            return unsupported("watches that start after a version");
        }
        const positions = started && Positions.from(started.positions);
        return positions ?? lost(channel.address, "the node sent no start position for the watch", true);
    }

    #pause(until: number): Promise<undefined> {
        return sleepUntil(until, [this.#stopping.signal, this.#scope.core.pool.closed]);
    }
}

function toKeys(options: WatchOptions): pb.StartWatch["keys"] {
    const { prefix, start, end } = toBounds(options);
    if (options.key !== undefined) {
        if (prefix.length + start.length + end.length > 0) {
            throw invalid("key", "cannot be combined with prefix, start or end");
        }
        return { $case: "key", value: toKey(options.key) };
    }
    if (prefix.length > 0) {
        return { $case: "prefix", value: prefix };
    }
    return start.length + end.length > 0 ? { $case: "range", value: { start, end } } : undefined;
}

function toAfterTimestamp({ after, afterVersion }: WatchOptions): bigint {
    if (afterVersion === undefined) {
        return 0n;
    }
    if (after !== undefined) {
        throw invalid("afterVersion", "cannot be combined with after");
    }
    const version = toVersion("afterVersion", typeof afterVersion === "object" ? afterVersion?.at : afterVersion);
    if (version === 0n) {
        throw invalid("afterVersion", "must be above 0");
    }
    return version;
}

function toPositions(after: Uint8Array | undefined): Positions {
    const positions = after === undefined ? new Positions() : isUint8Array(after) && Positions.load(after);
    if (!positions) {
        throw invalid("after", "is not a valid watch position");
    }
    return positions;
}

function toSteps({ changes, position }: ChangeBatch): Step[] {
    const range = position && !isEmpty(rangeOf(position)) ? rangeOf(position) : undefined;
    const steps: Step[] = [];
    for (const { entry, deleted, place, previous } of changes) {
        if (steps.at(-1)?.place !== place) {
            steps.push({ events: [], range, place });
        }
        if (entry) {
            const { key, value, commitTimestamp: version } = entry;
            steps.at(-1)?.events.push(
                withJson({
                    key,
                    value: deleted ? undefined : value,
                    version,
                    previous: previous && toEntry(previous),
                }),
            );
        }
    }
    return [...steps, { events: [], range, place: position?.place ?? 0n }];
}

/** Whether no node would go on. */
function isFinal(error: ErrorResponse): boolean {
    return (error.retry === "never" || error.retry === "new_sequence") && !isBehind(error);
}

function evidenceError(evidence: ErrorResponse | Silence | undefined, attempts: number): KvError | undefined {
    const progress = { ...UNSENT, attempts };
    if (evidence instanceof ErrorResponse) {
        return evidence.toError(progress);
    }
    return evidence && new UnreachableError(evidence.message, progress);
}
