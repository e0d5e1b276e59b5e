// The retry policy: decides whether, where and when to retry a failed attempt. Does no I/O.
//
// Every request is safe to retry, because sessions deduplicate writes. Backoff has random jitter, so that clients that
// failed together do not retry together.
//
// Not here: carrying out the decision (execute).

import { ErrorResponse, type Failure, Silence } from "./failure.js";

const WINDOW_MIN_MS = 10;

/** A new leader is found this long after its election at worst. */
const WINDOW_MAX_MS = 200;

/** Once the budget is spent it goes on, but slowly. */
const WINDOW_SPENT_MS = 1000;

/** A request may be sent from node to node this often without a wait; more is a circle. */
const REDIRECTS_FREE = 2;

/** A node whose disk fails says so and ends, and another takes over. What goes on failing is a fault of the product. */
const INTERNAL_TRIES = 4;

/** Every so many failures in a row, all routes are fetched again instead of asking the next replica. */
const REFRESH_EVERY = 4;

export interface Attempt {
    /** How often the request has been tried, this time included. */
    readonly number: number;
    readonly remainingMs: number;
    readonly hasBudget: boolean;
}

/** Send it again after `leastMs` and a random part of `windowMs`, so that clients do not return together. */
export interface Again {
    readonly step: "follow" | "same" | "elsewhere" | "refresh";
    readonly leastMs: number;
    readonly windowMs: number;
}

export type Decision = Again | "fail" | "too_late";

export function decide(failure: Failure, attempt: Attempt): Decision {
    const again = failure instanceof ErrorResponse ? onAnswer(failure, attempt) : onSilence(failure, attempt);
    if (!again) {
        return "fail";
    }
    return again.leastMs >= attempt.remainingMs ? "too_late" : again;
}

export function pauseMs({ leastMs, windowMs }: Again): number {
    return leastMs + windowMs * Math.random();
}

function onSilence(failure: Failure, attempt: Attempt): Again | undefined {
    if (!(failure instanceof Silence) || failure.kind === "closed" || failure.kind === "aborted") {
        return undefined;
    }
    // The first time another replica may know more at once.
    const isPrompt = attempt.number === 1 && failure.kind !== "timed_out";
    return isPrompt ? atOnce("elsewhere") : backoff(elsewhere(attempt), 0, attempt);
}

function onAnswer(error: ErrorResponse, attempt: Attempt): Again | undefined {
    const leastMs = error.retryAfterMs ?? 0;
    const isFree = attempt.number <= REDIRECTS_FREE;
    if (leadsOn(error)) {
        return isFree ? atOnce("follow") : backoff("follow", 0, attempt);
    }
    if (error.reason === "INTERNAL" && attempt.number > INTERNAL_TRIES) {
        return undefined;
    }
    switch (error.retry) {
        case "never":
            return undefined;
        case "here":
        case "new_sequence":
            return backoff("same", leastMs, attempt);
        case "elsewhere":
            return backoff(elsewhere(attempt), leastMs, attempt);
        case "refresh":
            return error.reason === "STALE_ROUTE" && isFree ? atOnce("refresh") : backoff("refresh", leastMs, attempt);
    }
}

function leadsOn({ reason, hint }: ErrorResponse): boolean {
    if (reason === "NOT_LEADER") {
        return Boolean(hint?.shard?.leaderNodeId);
    }
    return reason === "STALE_ROUTE" && Boolean(hint?.current.length);
}

function elsewhere(attempt: Attempt): Again["step"] {
    return attempt.number % REFRESH_EVERY === 0 ? "refresh" : "elsewhere";
}

function atOnce(step: Again["step"]): Again {
    return { step, leastMs: 0, windowMs: 0 };
}

function backoff(step: Again["step"], leastMs: number, attempt: Attempt): Again {
    const doubled = Math.min(WINDOW_MIN_MS * 2 ** (attempt.number - 1), WINDOW_MAX_MS);
    return { step, leastMs, windowMs: attempt.hasBudget ? doubled : WINDOW_SPENT_MS };
}
