// Tokens that rotate: loaded from a file or a callback, and cached.
//
// Invariants: concurrent callers share one load; once a load has succeeded there is always a token, and a call waits for
// a load only after a node has refused its token; no message and no inspection shows a token.
//
// Not here: tokens of a login (credentials).

import { createReadStream } from "node:fs";
import { stat } from "node:fs/promises";
import { resolve } from "node:path";
import { buffer } from "node:stream/consumers";
import { getSystemErrorMap } from "node:util";
import { invalid } from "../errors.js";
import { CLOSED, ErrorResponse, type Failure, Silence } from "../failure.js";
import { race } from "../waiting.js";

/** How long the result of a load is cached. */
const MAX_AGE_MS = 10_000;

const LOAD_TIMEOUT_MS = 10_000;

/**
 * How many refused tokens in a row are replaced before the refusal is reported. A provider may issue a new token on each
 * call; if nodes refuse those too, more retries would only hide the reason.
 */
const REPLACEMENTS_MAX = 3;

const TOKEN_BYTES_MAX = 64 << 10;

/** What a header can carry. */
export const PRINTABLE: RegExp = /^[!-~]+$/;

/** Returns a token. The signal aborts after 10 s, or when the client is closed. */
export type TokenProvider = (signal: AbortSignal) => string | PromiseLike<string>;

interface Load {
    /** The error, or empty if the load succeeded. */
    readonly error: Promise<string>;
    readonly isAfterRefusal: boolean;
}

export class TokenSource {
    /** As messages name the source. */
    readonly #name: string;
    readonly #provider: TokenProvider;
    readonly #closing = new AbortController();
    #token = "";
    #staleAt = Number.POSITIVE_INFINITY;
    /** Loads in a row that replaced a refused token, since a node last accepted one. */
    #replacements = 0;
    #loading: Load | undefined;

    private constructor(name: string, provider: TokenProvider) {
        this.#name = name;
        this.#provider = provider;
    }

    /** A later change of the working directory has no effect. */
    static ofFile(path: string): TokenSource {
        if (typeof path !== "string" || path === "") {
            throw invalid("tokenFile", "must be a path that is not empty");
        }
        const shown = /^\s*(eyJ|kvkey-|kvtoken-)/.test(path) ? "(its name looks like a token: pass a path)" : path;
        const absolute = resolve(path);
        return new TokenSource(`the token file ${shown}`, (signal) => read(absolute, signal));
    }

    static ofProvider(provider: TokenProvider): TokenSource {
        if (typeof provider !== "function") {
            throw invalid("tokenProvider", "must be a function");
        }
        return new TokenSource("the token provider", provider);
    }

    /** Undefined once there is a token. */
    async awaitFirst(until: number, signal: AbortSignal | undefined): Promise<Failure | undefined> {
        const error = this.#token ? "" : await race(this.#joinLoad().error, until, [signal]);
        if (this.#closing.signal.aborted) {
            return CLOSED;
        }
        if (error === undefined) {
            return new Silence("timed_out", `${this.#name} has not returned a token yet`);
        }
        return error ? new ErrorResponse("UNAUTHENTICATED", error) : undefined;
    }

    /** The cached token, without waiting. Starts a load if it is stale. */
    current(): string {
        if (performance.now() > this.#staleAt) {
            this.#joinLoad();
        }
        return this.#token;
    }

    /** Notes that a node has accepted a token. */
    accepted(): void {
        this.#replacements = 0;
    }

    /** A silence if the request is to be sent again, or else the refusal and why there is no other token. */
    async refused(token: string, refusal: Failure, until: number, signal: AbortSignal | undefined): Promise<Failure> {
        const again = new Silence("lost", `${refusal.message}; retrying with a new token`);
        if (token !== this.#token) {
            return again;
        }
        const load = this.#joinLoad(true);
        const error = await race(load.error, until, [signal, this.#closing.signal]);
        if (error === undefined) {
            return new Silence("timed_out", `${refusal.message}; ${this.#name} has not returned a token yet`);
        }
        if (!(error || load.isAfterRefusal)) {
            // A load that began before the refusal may have missed the new token.
            return await this.refused(token, refusal, until, signal);
        }
        if (token === this.#token) {
            return new ErrorResponse(
                "UNAUTHENTICATED",
                `${refusal.message}; ${error || `${this.#name} has no other token`}`,
            );
        }
        return this.#replacements <= REPLACEMENTS_MAX ? again : refusal;
    }

    close(): void {
        this.#closing.abort();
    }

    #joinLoad(isAfterRefusal = false): Load {
        this.#loading ??= { error: this.#load(isAfterRefusal), isAfterRefusal };
        return this.#loading;
    }

    async #load(isAfterRefusal: boolean): Promise<string> {
        const previous = this.#token;
        const givingUp = new AbortController();
        try {
            // In a later microtask, so that `#loading` is set before the provider runs or throws.
            const loaded = Promise.resolve(givingUp.signal).then(this.#provider).then(parse);
            const token = await race(loaded, performance.now() + LOAD_TIMEOUT_MS, [this.#closing.signal]);
            if (token === undefined) {
                givingUp.abort();
                throw new Error(`no response within ${LOAD_TIMEOUT_MS / 1000} s`);
            }
            this.#token = token;
            return "";
        } catch (error) {
            const message = `cannot load the token from ${this.#name}: ${describe(error)}`;
            return previous ? message.replaceAll(previous, "[token]") : message;
        } finally {
            this.#replacements = isAfterRefusal && this.#token !== previous ? this.#replacements + 1 : 0;
            this.#staleAt = performance.now() + MAX_AGE_MS;
            this.#loading = undefined;
        }
    }
}

/** `trim` also removes a byte order mark. */
function parse(text: unknown): string {
    if (typeof text !== "string") {
        throw new Error(`the token must be a string, is of type ${typeof text}`);
    }
    if (text.length > TOKEN_BYTES_MAX) {
        throw new Error("the token is larger than 64 KiB");
    }
    const token = text.trim();
    if (!PRINTABLE.test(token)) {
        throw new Error(token ? "the token is not one word of printable ASCII" : "the token is empty");
    }
    return token;
}

/** With its cause, since `fetch` says only "fetch failed". */
function describe(error: unknown): string {
    if (!(error instanceof Error)) {
        return typeof error === "string" ? error : `it threw a value of type ${typeof error}`;
    }
    return error.cause instanceof Error ? `${error.message}: ${error.cause.message}` : error.message;
}

async function read(path: string, signal: AbortSignal): Promise<string> {
    try {
        // Opening a pipe may block one of Node's few threads for ever.
        if ((await stat(path)).isFile()) {
            return (await buffer(createReadStream(path, { end: TOKEN_BYTES_MAX, signal }))).toString();
        }
    } catch (error) {
        // Node's message repeats the path, which may be a token that was passed by mistake.
        const { errno = 0, code } = error as NodeJS.ErrnoException;
        throw new Error(getSystemErrorMap().get(errno)?.[1] ?? code);
    }
    throw new Error("it is not a regular file");
}
