// How the timeouts of attempts grow. Does no I/O.
//
// These timeouts can be generous, because keepalive pings find a dead node sooner.
//
// Not here: extending a call while bulk data moves on its connection (pipeline), when to retry (retry).

const GROWN_MS_MAX = 30_000;

/** A long attempt to reach a dead host delays the discovery that the host is back. */
const GROWN_SETUP_MS_MAX = 8000;

const BYTES_PER_EXTRA_SECOND = 256 << 10;

/**
 * The timeout of the next attempt after one that failed after `elapsedMs`. The error does not matter: a node that is
 * running out of time gives up early, with errors such as YIELDED or OVERLOADED.
 */
export function nextTimeoutMs(timeoutMs: number, elapsedMs: number): number {
    return elapsedMs >= timeoutMs / 2 ? Math.max(Math.min(2 * timeoutMs, GROWN_MS_MAX), timeoutMs) : timeoutMs;
}

/** Like `nextTimeoutMs`, for an attempt to connect or to list routes. */
export function nextSetupTimeoutMs(timeoutMs: number, elapsedMs: number): number {
    return Math.max(Math.min(nextTimeoutMs(timeoutMs, elapsedMs), GROWN_SETUP_MS_MAX), timeoutMs);
}

/** The additional time for an attempt whose request has this size. */
export function sizeAllowanceMs(bytes: number): number {
    return Math.floor(bytes / BYTES_PER_EXTRA_SECOND) * 1000;
}

/** After this long without a response on a stream, its calls check whether their shards have other leaders. */
export const SILENCE_TIMEOUT_MS = 700;

/** The shortest interval between two such checks. */
const SILENCE_CHECK_INTERVAL_MS = 25;

/** Shards replace a silent leader within this time. A node that still leads afterwards is probably just slow. */
const ELECTION_MS = 1000;

/** The time until the next check of a stream that has owed a response for `silenceMs`. */
export function silenceCheckDelayMs(silenceMs: number): number {
    const backoffMs = (silenceMs - ELECTION_MS) / 2;
    return Math.min(Math.max(SILENCE_TIMEOUT_MS - silenceMs, backoffMs, SILENCE_CHECK_INTERVAL_MS), SILENCE_TIMEOUT_MS);
}
