// Multiplexes requests over one Pipeline stream to a node, batching concurrent calls into one message.
//
// At most one message is written per turn of the event loop, and only after the previous one was flushed. A lone call
// is therefore sent immediately, and calls that are queued for a slow node can still be cancelled unsent, as
// NOT_APPLIED.
//
// Invariants: a call is tracked until it completes, fails or is cancelled; a call that is cancelled while queued is
// never sent; when the stream ends, all its calls fail and it accepts no more. A call's promise never rejects. Until its
// limit, a call does not time out while bulk data moves on the connection, because it may be waiting behind that data.
// A call to a leader times out early if the stream is silent and the shard has another leader.
//
// Not here: when to connect (pool).

import { ErrorResponse, type Failure, lost, Silence, timedOut } from "../failure.js";
import type * as pb from "../generated/kv/v1/kv.js";
import { PIPELINE_CALLS_MAX } from "../limits.js";
import { onAbort } from "../waiting.js";
import { describe, type Stream } from "./channel.js";
import { SILENCE_TIMEOUT_MS, silenceCheckDelayMs } from "./timeouts.js";
import type { Watchdog } from "./watchdog.js";

/** A message that holds several calls stays around this size: more only delays the first of them. */
const GATHERED_BYTES_MAX = 1 << 20;

/** Around the keys and values of a call, generously. */
const CALL_OVERHEAD_BYTES = 192;

/** How long the window of an overloaded node applies, unless another response renews it. */
const WINDOW_LIFETIME_MS = 10_000;

/** The delay before a write that did not fit into the window is tried again. */
const WINDOW_RETRY_MS = 50;

/** The key prefixes of leases, and of the claims of locks and consumer groups. */
const LEASED_PREFIXES = ["lease:", "lock:{", "consumer:{"];

export type Request = NonNullable<pb.PipelineCall["request"]>;
export type Response = Exclude<NonNullable<pb.PipelineReply["response"]>, { $case: "failure" }>;

export interface Call {
    readonly request: Request;
    /** About how many bytes its keys and values take. */
    readonly bytes: number;
    readonly until: number;
    /** The time that the call gains whenever it is due and its connection has made progress. */
    readonly extensionMs: number;
    /** The latest time to which it may be extended. */
    readonly limit: number;
    /** Polled while the stream is silent. The call times out once it returns true. */
    readonly hasSuccessor?: (() => boolean) | undefined;
    readonly signal: AbortSignal | undefined;
}

/** Why a stream ended. */
export interface Ending {
    /** Whether the node is to blame; false if either side ended it in order. */
    readonly isFailure: boolean;
    readonly why: string;
    readonly at: number;
}

interface Waiting {
    readonly id: number;
    readonly call: Call;
    readonly resolve: (answer: Response | Failure) => void;
    unlisten: (() => void) | undefined;
    until: number;
    /** The connection's progress when the call started or was last extended. */
    progress: number;
}

export class Pipeline {
    readonly #address: string;
    readonly #stream: Stream<pb.PipelineRequest, pb.PipelineResponse>;
    readonly #watchdog: Watchdog;
    readonly #onEnd: () => void;
    readonly #waiting = new Map<number, Waiting>();
    /** In the order in which they came. */
    readonly #unsent = new Set<Waiting>();
    #nextId = 1;
    /** Empty responses, which the node sends while it receives large requests. */
    #receipts = 0;
    /** The number of unanswered calls from which writes are held back, until `#windowEnd`. 0 is no limit. */
    #window = 0;
    #windowEnd = 0;
    #isWriting = false;
    #hasStatus = false;
    /** One timer for all deadlines, which is due at the first. */
    #timer: NodeJS.Timeout | undefined;
    #timerAt = Number.POSITIVE_INFINITY;
    /** Since when the node has owed a response without sending any. */
    #silentSince: number | undefined;
    #silenceTimer: NodeJS.Timeout | undefined;
    #ending: Ending | undefined;

    constructor(
        address: string,
        stream: Stream<pb.PipelineRequest, pb.PipelineResponse>,
        watchdog: Watchdog,
        onEnd: () => void,
    ) {
        this.#address = address;
        this.#stream = stream;
        this.#watchdog = watchdog;
        this.#onEnd = onEnd;
        this.#monitorSilence();
        stream.on("data", (response: pb.PipelineResponse) => {
            this.#complete(response);
            this.#silentSince = this.isIdle ? undefined : performance.now();
        });
        stream.on("status", (status) => {
            // The status may overtake the last replies, which are waited for. Nothing more is written meanwhile.
            this.#hasStatus = true;
            setImmediate(() => this.end(status.code !== 0, describe(status)));
        });
    }

    get ending(): Ending | undefined {
        return this.#ending;
    }

    get isIdle(): boolean {
        return this.#waiting.size === 0;
    }

    call(call: Call): Promise<Response | Failure> {
        if (this.#ending) {
            return Promise.resolve(lost(this.#address, this.#ending.why, false));
        }
        if (this.#window > 0 && this.#holdsBack(call.request)) {
            const message = `the window of requests that the node at ${this.#address} allows is full: retry later`;
            return Promise.resolve(new ErrorResponse("OVERLOADED", message, WINDOW_RETRY_MS));
        }
        return new Promise((resolve) => {
            const waiting: Waiting = {
                id: this.#nextId++,
                call,
                resolve,
                unlisten: undefined,
                until: call.until,
                progress: this.#progress,
            };
            this.#waiting.set(waiting.id, waiting);
            this.#unsent.add(waiting);
            this.#silentSince ??= performance.now();
            if (call.signal) {
                const abort = (): void => this.#settle(waiting, new Silence("aborted", "", this.#isSent(waiting)));
                waiting.unlisten = onAbort(call.signal, abort);
                if (call.signal.aborted) {
                    abort();
                }
            }
            this.#lookBy(call.until);
            this.#writeSoon();
        });
    }

    end(isFailure: boolean, why: string): void {
        if (this.#ending) {
            return;
        }
        this.#ending = { isFailure, why, at: performance.now() };
        clearTimeout(this.#silenceTimer);
        clearTimeout(this.#timer);
        for (const waiting of this.#waiting.values()) {
            this.#settle(waiting, lost(this.#address, why, this.#isSent(waiting)));
        }
        this.#onEnd();
    }

    get #progress(): number {
        return this.#watchdog.progress + this.#receipts;
    }

    /** Whether a request is a write that does not fit into the window. */
    #holdsBack(request: Request): boolean {
        const isWrite = request.value.header?.session !== undefined;
        const isFull = this.#waiting.size >= this.#window && performance.now() < this.#windowEnd;
        return isWrite && isFull && !renewsOrReleases(request);
    }

    /** Extends a call that is due if the connection has made progress, and returns whether it has time left. */
    #keepAlive(waiting: Waiting, now: number): boolean {
        if (waiting.until <= now && waiting.progress !== this.#progress) {
            waiting.progress = this.#progress;
            waiting.until = Math.min(now + waiting.call.extensionMs, waiting.call.limit);
        }
        return waiting.until > now;
    }

    #isSent(waiting: Waiting): boolean {
        return !this.#unsent.has(waiting);
    }

    #settle(waiting: Waiting, answer: Response | Failure): void {
        this.#waiting.delete(waiting.id);
        this.#unsent.delete(waiting);
        waiting.unlisten?.();
        waiting.resolve(answer);
    }

    #writeSoon(): void {
        if (!this.#isWriting && this.#unsent.size > 0) {
            this.#isWriting = true;
            setImmediate(this.#write);
        }
    }

    readonly #write = (): void => {
        if (this.#hasStatus) {
            return;
        }
        const { calls, bytes } = this.#gather();
        if (calls.length > 0) {
            this.#watchdog.writeStarted(bytes);
            this.#stream.write({ calls, cancelled: [] }, this.#written);
        } else {
            this.#isWriting = false;
        }
    };

    readonly #written = (): void => {
        this.#watchdog.writeEnded();
        this.#isWriting = false;
        this.#writeSoon();
    };

    #gather(): { calls: pb.PipelineCall[]; bytes: number } {
        const now = performance.now();
        const calls: pb.PipelineCall[] = [];
        let bytes = 0;
        for (const waiting of this.#unsent) {
            if (!this.#keepAlive(waiting, now)) {
                this.#settle(waiting, timedOut(this.#address, false));
                continue;
            }
            const size = waiting.call.bytes + CALL_OVERHEAD_BYTES;
            if (calls.length === PIPELINE_CALLS_MAX || (calls.length > 0 && bytes + size > GATHERED_BYTES_MAX)) {
                break;
            }
            bytes += size;
            this.#unsent.delete(waiting);
            calls.push({ id: BigInt(waiting.id), request: waiting.call.request });
        }
        return { calls, bytes };
    }

    #complete({ replies, callsMax }: pb.PipelineResponse): void {
        if (replies.length === 0) {
            this.#receipts++;
            return;
        }
        this.#window = callsMax;
        if (callsMax > 0) {
            this.#windowEnd = performance.now() + WINDOW_LIFETIME_MS;
        }
        for (const { id, response } of replies) {
            const waiting = this.#waiting.get(Number(id));
            if (!waiting) {
                // Its caller gave it up.
                continue;
            }
            if (response?.$case === "failure") {
                this.#settle(waiting, ErrorResponse.read(response.value));
            } else if (response?.$case === waiting.call.request.$case) {
                this.#settle(waiting, response);
            } else {
                this.#settle(waiting, new ErrorResponse("", `${this.#address} sent a response of the wrong type`));
            }
        }
    }

    /** Times out the calls of a silent stream whose shards have other leaders. */
    #monitorSilence(): void {
        const silenceMs = this.#silentSince === undefined ? 0 : performance.now() - this.#silentSince;
        if (silenceMs >= SILENCE_TIMEOUT_MS) {
            for (const waiting of this.#waiting.values()) {
                if (waiting.call.hasSuccessor?.()) {
                    this.#settle(waiting, timedOut(this.#address, this.#isSent(waiting)));
                }
            }
        }
        this.#silenceTimer = setTimeout(() => this.#monitorSilence(), silenceCheckDelayMs(silenceMs)).unref();
    }

    #lookBy(deadline: number): void {
        if (deadline < this.#timerAt) {
            clearTimeout(this.#timer);
            this.#timerAt = deadline;
            // Timers run before sockets are read, so after a stall the replies get their turn first.
            const expire = (): void => void setImmediate(() => this.#expire());
            this.#timer = setTimeout(expire, Math.max(1, Math.ceil(deadline - performance.now())));
        }
    }

    #expire(): void {
        const now = performance.now();
        let next = Number.POSITIVE_INFINITY;
        for (const waiting of this.#waiting.values()) {
            if (this.#keepAlive(waiting, now)) {
                next = Math.min(next, waiting.until);
            } else {
                this.#settle(waiting, timedOut(this.#address, this.#isSent(waiting)));
            }
        }
        this.#timerAt = Number.POSITIVE_INFINITY;
        this.#lookBy(next);
    }
}

/**
 * Whether a request renews or releases a lease or a lock, which the window never holds back. A renewal that competed
 * with the client's other writes could let its lease expire, and a late release blocks other clients.
 */
function renewsOrReleases(request: Request): boolean {
    if (request.$case === "batchWrite" && request.value.operations.length === 1) {
        const operation = request.value.operations[0]?.operation;
        return operation?.$case === "expire" && operation.value.expiry?.when?.$case === "leaseMs";
    }
    if (request.$case === "delete") {
        return LEASED_PREFIXES.some((prefix) => request.value.key.toString("latin1", 0, prefix.length) === prefix);
    }
    return false;
}
