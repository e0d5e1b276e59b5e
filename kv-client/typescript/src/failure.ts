// The failure of one attempt: a decoded error from a node, or a transport failure.
//
// Failures are returned, not thrown, because most are retried and none needs a stack trace.
//
// Not here: the retry policy (retry), the errors that callers see (errors).

import {
    AlreadyExistsError,
    InvalidRequestError,
    KeyspaceNotFoundError,
    type KvError,
    type Outcome,
    type Progress,
    ServiceError,
    type Violation,
} from "./errors.js";
import { BadRequest, ErrorInfo, RetryInfo } from "./generated/google/rpc/details.js";
import * as pb from "./generated/kv/v1/kv.js";

/** Where sending a request again may help; `new_sequence` is at the same node, as another write. */
export type Retry = "never" | "here" | "new_sequence" | "elsewhere" | "refresh";

const FINAL = [
    "ALREADY_EXISTS",
    "CLUSTER_MISMATCH",
    "CONFLICT",
    "CROSS_SHARD",
    "CURSOR_MISMATCH",
    "DEADLINE_MISSING",
    "INVALID_REQUEST",
    "KEYSPACE_CLOSED",
    "KEYSPACE_NOT_FOUND",
    "NOT_FOUND",
    "PERMISSION_DENIED",
    "POSITION_COLLECTED",
    "REFUSED",
    "SESSION_STALE",
    "SNAPSHOT_UNAVAILABLE",
    "UNAUTHENTICATED",
];

/** Every reason of the contract. */
const RETRIES = new Map<string, Retry>([
    ...FINAL.map((reason) => [reason, "never"] as const),
    ["CLOCK_AHEAD", "here"],
    ["LOCKED", "here"],
    ["OVERLOADED", "here"],
    ["YIELDED", "new_sequence"],
    ["DEADLINE_EXCEEDED", "elsewhere"],
    ["INTERNAL", "elsewhere"],
    ["NOT_LEADER", "elsewhere"],
    ["NOT_READY", "elsewhere"],
    ["NO_LEADER", "elsewhere"],
    ["OUTCOME_UNKNOWN", "elsewhere"],
    ["READ_ONLY", "elsewhere"],
    ["SHARD_NOT_FOUND", "refresh"],
    ["STALE_ROUTE", "refresh"],
]);

/** The gRPC code. */
const UNAVAILABLE = 14;

export abstract class Failure {
    abstract readonly outcome: Outcome;
    abstract readonly message: string;
}

/** An error that a node returned, or that the client reports in the same form. */
export class ErrorResponse extends Failure {
    /** Empty if it is not of our contract. */
    readonly reason: string;
    readonly message: string;
    outcome: Outcome;
    retry: Retry;
    code = 0;
    retryAfterMs: number | undefined;
    hint: pb.RouteHint | undefined;
    violations: readonly Violation[] = [];
    /** Whether the node knew why, beyond the reason. */
    hasCause = false;
    /** Of YIELDED. */
    began = 0n;

    constructor(reason: string, message: string, retryAfterMs?: number) {
        super();
        this.reason = reason;
        this.message = message;
        this.outcome = reason === "" ? "UNKNOWN" : "NOT_APPLIED";
        this.retry = RETRIES.get(reason) ?? "never";
        this.retryAfterMs = retryAfterMs;
    }

    static read(failure: pb.Failure): ErrorResponse {
        const error = ours(failure) ?? new ErrorResponse("", `${failure.message} (gRPC code ${failure.code})`);
        error.code = failure.code;
        if (error.reason === "" && failure.code === UNAVAILABLE) {
            error.retry = "elsewhere";
        }
        return error;
    }

    toError(progress: Progress): KvError {
        if (this.reason === "KEYSPACE_NOT_FOUND") {
            return new KeyspaceNotFoundError(this.reason, this.message, progress);
        }
        if (this.reason === "ALREADY_EXISTS") {
            return new AlreadyExistsError(this.reason, this.message, progress);
        }
        return this.violations.length > 0
            ? new InvalidRequestError(this.violations, progress)
            : new ServiceError(this.reason, this.message, progress);
    }
}

export type SilenceKind = "circuit_open" | "unreachable" | "lost" | "timed_out" | "closed" | "aborted";

/** No answer. */
export class Silence extends Failure {
    readonly kind: SilenceKind;
    /** Names the node. */
    readonly message: string;
    readonly outcome: Outcome;

    /** `isSent`: whether the request may have reached the node. */
    constructor(kind: SilenceKind, message: string, isSent = false) {
        super();
        this.kind = kind;
        this.message = message;
        this.outcome = isSent ? "UNKNOWN" : "NOT_APPLIED";
    }
}

/** In the cause of a connection that this client refused: there something does answer. */
export const NOT_TRUSTED = "the node is not trusted";

export function unreachable(address: string, why: string): Silence {
    const what = why.includes(NOT_TRUSTED) ? "no secure connection to" : "cannot connect to";
    return new Silence("unreachable", `${what} ${address}: ${why}`);
}

export function lost(address: string, why: string, isSent: boolean): Silence {
    return new Silence("lost", `lost the connection to ${address}: ${why}`, isSent);
}

export function timedOut(address: string, isSent: boolean): Silence {
    return new Silence("timed_out", `${address} did not respond in time`, isSent);
}

/** How releases before feature level 24 reject an add, which they decode as an empty operation. */
const UNKNOWN_OPERATION = "is neither put nor delete nor expire";
const ADDS_UNSUPPORTED = "the node does not support adds: upgrade all nodes, then run `kvctl upgrade finish`";

/** The failure of a request with an option that an older node ignored. */
export function unsupported(feature: string, remedy = "upgrade the cluster to feature level 14"): ErrorResponse {
    return new ErrorResponse("REFUSED", `the node does not support ${feature}: ${remedy}`);
}

export const CLOSED: Silence = new Silence("closed", "the client is closed");

export function hasReason(failure: unknown, reason: string): boolean {
    return failure instanceof ErrorResponse && failure.reason === reason;
}

function ours(failure: pb.Failure): ErrorResponse | undefined {
    const info = detail(failure, "google.rpc.ErrorInfo", ErrorInfo);
    if (info?.domain !== "kv.v1" || !RETRIES.has(info.reason)) {
        return undefined;
    }
    if (info.reason === "INVALID_REQUEST" && failure.message.includes(UNKNOWN_OPERATION)) {
        return new ErrorResponse("REFUSED", ADDS_UNSUPPORTED);
    }
    const delay = detail(failure, "google.rpc.RetryInfo", RetryInfo)?.retryDelay;
    const error = new ErrorResponse(
        info.reason,
        failure.message,
        delay && Number(delay.seconds) * 1000 + delay.nanos / 1e6,
    );
    const { outcome, cause, began = "" } = info.metadata;
    error.outcome = outcome === "NOT_APPLIED" ? outcome : "UNKNOWN";
    error.hasCause = cause !== undefined;
    error.began = /^\d{1,20}$/.test(began) ? BigInt.asUintN(64, BigInt(began)) : 0n;
    error.hint = detail(failure, "kv.v1.RouteHint", pb.RouteHint);
    error.violations = detail(failure, "google.rpc.BadRequest", BadRequest)?.fieldViolations ?? [];
    return error;
}

function detail<T>(failure: pb.Failure, name: string, type: { decode(bytes: Uint8Array): T }): T | undefined {
    const found = failure.details.find(({ typeUrl }) => typeUrl.endsWith(`/${name}`));
    try {
        return found && type.decode(found.value);
    } catch {
        // A damaged detail says as much as none.
        return undefined;
    }
}
