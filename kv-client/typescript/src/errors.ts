// The error classes that the client throws.
//
// Invariant: the outcome is NOT_APPLIED only if no attempt of the write can have been applied.
//
// Not here: why one attempt failed (failure).

/** Whether a failed write may have been applied, or may still be (`UNKNOWN`). Always `NOT_APPLIED` for a read. */
export type Outcome = "NOT_APPLIED" | "UNKNOWN";

/** An invalid field of a request. */
export interface Violation {
    readonly field: string;
    readonly description: string;
}

/** The outcome and attempt count of a failed request. */
export interface Progress {
    readonly outcome: Outcome;
    readonly attempts: number;
}

export const UNSENT: Progress = { outcome: "NOT_APPLIED", attempts: 0 };

const MAYBE_APPLIED = " (the write may have been applied)";

/** The base class of all errors of this client. */
export class KvError extends Error {
    override readonly name: string = "KvError";
    /** A stable error code, such as `PERMISSION_DENIED`. Empty if the error came from a proxy. */
    readonly reason: string;
    readonly outcome: Outcome;
    /** The number of attempts made. */
    readonly attempts: number;

    constructor(reason: string, message: string, progress: Progress = UNSENT, options?: ErrorOptions) {
        super(progress.outcome === "UNKNOWN" ? message + MAYBE_APPLIED : message, options);
        this.reason = reason;
        this.outcome = progress.outcome;
        this.attempts = progress.attempts;
    }
}

/** A node returned an error that a retry would not fix. */
export class ServiceError extends KvError {
    override readonly name: string = "ServiceError";
}

/** The keyspace does not exist. Create it with `createKeyspace` or `kvctl keyspace create`. */
export class KeyspaceNotFoundError extends ServiceError {
    override readonly name: string = "KeyspaceNotFoundError";
}

/** A keyspace with this name exists already. */
export class AlreadyExistsError extends ServiceError {
    override readonly name: string = "AlreadyExistsError";
}

/** The keyspace in which an operation began has been replaced. Not exported: programs see a `ServiceError`. */
export class KeyspaceReplacedError extends ServiceError {
    constructor(name: string, progress: Progress) {
        super("REFUSED", `keyspace "${name}" was deleted and created again, or recovered`, progress);
    }
}

/** The sum of an add would have been outside its bounds, so the batch wrote nothing. */
export class OutOfBoundsError extends ServiceError {
    override readonly name: string = "OutOfBoundsError";
    /** The key of the first such add. */
    readonly key: Buffer;
    /** The add's index among the operations of the batch, or among the adds of the transaction. */
    readonly operation: number;
    /** The counter's value before this add. */
    readonly current: bigint;

    constructor(message: string, violation: Pick<OutOfBoundsError, "key" | "operation" | "current">, attempts = 1) {
        super("OUT_OF_BOUNDS", message, { outcome: "NOT_APPLIED", attempts });
        this.key = violation.key;
        this.operation = violation.operation;
        this.current = violation.current;
    }
}

/** A range deletion failed after it had deleted keys. `reason` and `cause` are those of the failed step. */
export class PartialDeleteError extends KvError {
    override readonly name: string = "PartialDeleteError";
    /** The number of keys that are known to be deleted. The failed step may have deleted more. */
    readonly deleted: number;

    constructor(deleted: number, cause: KvError) {
        const why = cause.message.replace(MAYBE_APPLIED, "");
        const message = `the range deletion stopped after ${deleted} keys; repeat it to delete the rest: ${why}`;
        super(cause.reason, message, { outcome: "UNKNOWN", attempts: cause.attempts }, { cause });
        this.deleted = deleted;
    }
}

/** The client or a node rejected the request as invalid. */
export class InvalidRequestError extends KvError {
    override readonly name: string = "InvalidRequestError";
    readonly violations: readonly Violation[];

    constructor(violations: readonly Violation[], progress?: Progress) {
        const faults = violations.map(({ field, description }) => `${field}: ${description}`);
        super("INVALID_REQUEST", `invalid request: ${faults.join("; ")}`, progress);
        this.violations = violations;
    }
}

/** The deadline passed, or left too little time for another attempt. The message has each node's last error. */
export class DeadlineError extends KvError {
    override readonly name: string = "DeadlineError";

    /** `summary` replaces the start of the message if the timeout is only a symptom. */
    constructor(timeoutMs: number, why: string, progress: Progress, summary?: string) {
        const attempts = progress.attempts === 1 ? "1 attempt" : `${progress.attempts} attempts`;
        const what = summary ?? `timed out after ${Math.round(timeoutMs)} ms, in ${attempts}`;
        super("DEADLINE_EXCEEDED", `${what}: ${why}`, progress);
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

/** The call's signal was aborted. Has the name and code of Node's AbortError, and the signal's reason as `cause`. */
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
