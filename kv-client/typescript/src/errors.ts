// What a caller sees of a failure.
//
// Invariant: the outcome is NOT_APPLIED only if no attempt of the write can have been applied.
//
// Not here: why one attempt failed (failure).

/** What became of a write that failed: it never will be applied, or it may be, now or later. Reads are `NOT_APPLIED`. */
export type Outcome = "NOT_APPLIED" | "UNKNOWN";

/** A field of a request that is at fault. */
export interface Violation {
    readonly field: string;
    readonly description: string;
}

/** How far a request had come when it failed. */
export interface Progress {
    readonly outcome: Outcome;
    readonly attempts: number;
}

export const UNSENT: Progress = { outcome: "NOT_APPLIED", attempts: 0 };

/** Every failure of this client. */
export class KvError extends Error {
    override readonly name: string = "KvError";
    /** What happened, such as `PERMISSION_DENIED`. Empty if the answer was not a node's, but that of something between. */
    readonly reason: string;
    readonly outcome: Outcome;
    /** How often the request was tried. */
    readonly attempts: number;

    constructor(reason: string, message: string, progress: Progress = UNSENT, options?: ErrorOptions) {
        super(progress.outcome === "UNKNOWN" ? `${message} (the write may be applied all the same)` : message, options);
        this.reason = reason;
        this.outcome = progress.outcome;
        this.attempts = progress.attempts;
    }
}

/** A node answered with an error that sending again would not change. */
export class ServiceError extends KvError {
    override readonly name: string = "ServiceError";
}

/** The request is at fault, as this client or a node has found. */
export class InvalidRequestError extends KvError {
    override readonly name: string = "InvalidRequestError";
    readonly violations: readonly Violation[];

    constructor(violations: readonly Violation[], progress?: Progress) {
        const faults = violations.map(({ field, description }) => `${field}: ${description}`);
        super("INVALID_REQUEST", `invalid request: ${faults.join("; ")}`, progress);
        this.violations = violations;
    }
}

/** The time was up, or too short for another attempt. The message has the last word of each node that was asked. */
export class DeadlineError extends KvError {
    override readonly name: string = "DeadlineError";

    constructor(timeoutMs: number, why: string, progress: Progress) {
        const attempts = progress.attempts === 1 ? "1 attempt" : `${progress.attempts} attempts`;
        super("DEADLINE_EXCEEDED", `no success within ${Math.round(timeoutMs)} ms, in ${attempts}: ${why}`, progress);
    }
}

/** `connect` found no node, or a watch found only servers of an unknown CA. */
export class UnreachableError extends KvError {
    override readonly name: string = "UnreachableError";

    constructor(why: string, progress?: Progress) {
        super("UNREACHABLE", why, progress);
    }
}

/** The client was closed. */
export class ClosedError extends KvError {
    override readonly name: string = "ClosedError";

    constructor(progress?: Progress) {
        super("CLOSED", "the client is closed", progress);
    }
}

/** The call's signal was aborted. It has the name and code of Node's own, and the signal's reason as its `cause`. */
export class AbortError extends KvError {
    override readonly name: string = "AbortError";
    readonly code: string = "ABORT_ERR";

    constructor(cause: unknown, progress?: Progress) {
        super("CANCELLED", "the call was aborted", progress, { cause });
    }
}

export function invalid(field: string, description: string): InvalidRequestError {
    return new InvalidRequestError([{ field, description }]);
}

export function hasReason(error: unknown, reason: string): boolean {
    return error instanceof KvError && error.reason === reason;
}
