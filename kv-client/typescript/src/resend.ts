// Limits how long a write that may have been applied is sent again under one sequence number.
//
// A shard may forget a session two minutes after its last use, and would then apply the write again. The window takes
// one of these minutes. The other is for the last attempt, on which a node works for at most a minute.
//
// Not here: whether a failed attempt is retried (retry), dropping calls that expire in the queue (pipeline).

export const RESEND_TIMEOUT_MS = 60_000;

/** Starts before an attempt is sent, and applies only if the outcome of that attempt is unknown. */
export class ResendWindow {
    readonly #end = performance.now() + RESEND_TIMEOUT_MS;
    /** The wall clock counts too, because the monotonic clock stops while the machine is suspended. */
    readonly #wallEnd = Date.now() + RESEND_TIMEOUT_MS;

    /** The end of the window as a time of `performance.now()`, by the clock that has advanced more. */
    get end(): number {
        return Math.min(this.#end, performance.now() + (this.#wallEnd - Date.now()));
    }
}
