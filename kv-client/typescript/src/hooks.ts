// The logger and the hooks through which an application observes a client.
//
// Invariant: a failing hook or logger does not affect any request.
//
// Not here: the hook for OpenTelemetry (otel).

import { AsyncResource } from "node:async_hooks";
import { checkList } from "./arguments.js";
import { invalid, type KvError } from "./errors.js";
import type * as pb from "./generated/kv/v1/kv.js";
import { ignore } from "./waiting.js";

const TRACEPARENT = /^[\da-f]{2}-(?!0{32})([\da-f]{16})([\da-f]{16})-([\da-f]{16})-([\da-f]{2})(?:-.*)?$/;

const BACKGROUND = new AsyncResource("kv-client");

/** The part of `console`, and of common logging libraries, that the client uses. */
export interface Logger {
    debug(message: string): void;
    warn(message: string): void;
}

/** One request with all its attempts. Every callback gets the same object, so it can be the key of a `WeakMap`. */
export interface RequestInfo {
    /** The request's name in the protocol, such as `get`, `batch_write` or `scan`. */
    readonly operation: string;
    readonly keyspace: string;
    /** The number of attempts so far. */
    readonly attempts: number;
    /** The node of the last attempt, if one was chosen. */
    readonly address: string | undefined;
    /** The time since the request started. */
    readonly durationMs: number;
    /** A W3C `traceparent` that `onStart` may set. It is sent with every attempt, unless it is invalid. */
    traceparent?: string | undefined;
}

/** Observes requests, for metrics and tracing. The callbacks are not awaited, and their errors are logged. */
export interface Hook {
    /** Called before the first attempt, in the caller's async context. */
    onStart?(request: RequestInfo): void;
    /** Called before each further attempt, with the error of the previous one. */
    onRetry?(request: RequestInfo, error: KvError): void;
    /** Called once. The error is undefined if the request succeeded. */
    onEnd?(request: RequestInfo, error: unknown): void;
}

export interface Observers {
    readonly logger: Logger | undefined;
    readonly hooks: readonly Hook[];
}

export function toObservers(logger: Logger | undefined, hooks: readonly Hook[] = []): Observers {
    if (logger !== undefined && !(typeof logger?.debug === "function" && typeof logger.warn === "function")) {
        throw invalid("logger", "must have the methods debug and warn, like console");
    }
    if (!checkList("hooks", hooks).every((hook) => hook?.onStart ?? hook?.onRetry ?? hook?.onEnd)) {
        throw invalid("hooks", "each must have at least one of the methods onStart, onRetry and onEnd");
    }
    const guarded = (level: keyof Logger) => (message: string) =>
        guard(() => logger?.[level](`kv: ${message}`), ignore);
    return { logger: logger && { debug: guarded("debug"), warn: guarded("warn") }, hooks: [...hooks] };
}

/** Starts work that outlives the call, and so must not join the caller's trace. */
export function detached<T>(work: () => T): T {
    return BACKGROUND.runInAsyncScope(work);
}

type Attempts = Pick<RequestInfo, "attempts" | "address">;

/** Calls the hooks for one request. */
export class Observation {
    readonly trace: pb.TraceContext | undefined;
    readonly #observers: Observers;
    readonly #request: RequestInfo;
    readonly #startedAt = performance.now();

    constructor(observers: Observers, camelCaseName: string, keyspace: string) {
        const operation = camelCaseName.replace(/[A-Z]/g, "_$&").toLowerCase();
        this.#observers = observers;
        this.#request = { operation, keyspace, attempts: 0, address: undefined, durationMs: 0 };
        this.#report(this.#request, (hook) => hook.onStart?.(this.#request));
        this.trace = toTrace(String(this.#request.traceparent));
    }

    retry(progress: Attempts, error: KvError): void {
        this.#report(progress, (hook) => hook.onRetry?.(this.#request, error));
    }

    end(progress: Attempts, error?: unknown): void {
        this.#report(progress, (hook) => hook.onEnd?.(this.#request, error));
    }

    #report({ attempts, address }: Attempts, call: (hook: Hook) => unknown): void {
        const { hooks, logger } = this.#observers;
        Object.assign(this.#request, { attempts, address, durationMs: performance.now() - this.#startedAt });
        for (const hook of hooks) {
            guard(
                () => call(hook),
                (error) => logger?.warn(`a hook failed: ${error}`),
            );
        }
    }
}

/** Also handles the rejection of an async callback, which would otherwise end the process. */
function guard(callback: () => unknown, onError: (error: unknown) => void): void {
    try {
        const result = callback();
        if (result instanceof Promise) {
            result.catch(onError);
        }
    } catch (error) {
        onError(error);
    }
}

function toTrace(traceparent: string): pb.TraceContext | undefined {
    const fields = TRACEPARENT.exec(traceparent);
    if (!fields) {
        return undefined;
    }
    const field = (index: number): bigint => BigInt(`0x${fields[index]}`);
    return { traceHigh: field(1), traceLow: field(2), spanId: field(3), sampled: (field(4) & 1n) === 1n };
}
