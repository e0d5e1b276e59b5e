// The connection pool: one connection per address, opened on demand and guarded by a circuit breaker.
//
// Invariants: each node has at most one connection attempt at a time; a closed pool has none and starts none.
//
// Not here: the request stream (pipeline), choosing a node (choice).

import { isLoopback } from "../address.js";
import { CLOSED, ErrorResponse, type Failure, Silence, timedOut, unreachable } from "../failure.js";
import { race } from "../waiting.js";
import { Channel, type ChannelSettings, isUnknownCa } from "./channel.js";
import { Circuit } from "./circuit.js";
import type { Credentials } from "./credentials.js";
import { Link } from "./link.js";
import { nextSetupTimeoutMs } from "./timeouts.js";

/** Connecting takes less between neighbours. What takes longer is waited for only if nobody else can be asked. */
export const PATIENCE_MS = 200;

/** A shard whose leader fails has another one before that. */
const TAKEOVER_MS = 2000;

/** A refusal comes sooner. What fails later may have run out of time, as a ping does. */
const REFUSAL_MS = 1000;

/** Who was not let in tries again after this. */
const DENIED_MS = 1000;

const UNTRUSTED =
    "the server's certificate is not trusted, so the cluster may have been replaced: connect a new client with its CA";

export interface ConnectionOptions extends ChannelSettings {
    readonly connectTimeoutMs: number;
    readonly credentials: Credentials;
}

/**
 * How a node can be asked from here. `untried`: nobody waited long for it yet. `failed`: it answered until a moment ago,
 * so whoever takes over can be reached as well. `beyond`: it was not reached for long; other nodes may reach it.
 */
export type Standing = "up" | "untried" | "failed" | "beyond";

export class Pool {
    readonly #options: ConnectionOptions;
    readonly #nodes = new Map<string, Node>();
    readonly #closing = new AbortController();

    constructor(options: ConnectionOptions) {
        this.#options = options;
    }

    /** Aborts when the pool is closed: every wait of the client ends by it. */
    get closed(): AbortSignal {
        return this.#closing.signal;
    }

    /** Waits for the first token of a token file or provider. It must succeed before any node is asked. */
    async awaitToken(until: number, signal: AbortSignal | undefined): Promise<Failure | undefined> {
        return await this.#options.credentials.source?.awaitFirst(until, signal);
    }

    get(address: string): Node {
        let node = this.#nodes.get(address);
        if (!node) {
            node = new Node(address, this.#options, this.closed);
            this.#nodes.set(address, node);
        }
        return node;
    }

    close(): void {
        this.#closing.abort();
        this.#options.credentials.source?.close();
        for (const node of this.#nodes.values()) {
            node.close();
        }
    }
}

export class Node {
    readonly address: string;
    /** Whether the last attempt to connect was turned down, rather than running out of time or succeeding. */
    refuses = false;
    readonly #options: ConnectionOptions;
    readonly #closed: AbortSignal;
    readonly #circuit = new Circuit();
    /** The timeout of the next connection attempt. */
    #connectTimeoutMs: number;
    #link: Link | undefined;
    #connecting: { readonly since: number; readonly done: Promise<Link | Failure> } | undefined;
    #denied: { readonly error: ErrorResponse; readonly until: number } | undefined;
    #reachedAt = Number.NEGATIVE_INFINITY;
    /** Why it was not reached last. */
    #trouble: string | undefined;
    /** The last answer of another cluster's node, with the trouble that it caused. */
    #rejection: { readonly why: string; readonly error: ErrorResponse } | undefined;

    constructor(address: string, options: ConnectionOptions, closed: AbortSignal) {
        this.address = address;
        this.#options = options;
        this.#closed = closed;
        this.#connectTimeoutMs = options.connectTimeoutMs;
    }

    /** Begins a probe where one is due, so that a node that nobody calls any more is still found alive again. */
    standing(): Standing {
        if (this.#link?.pipeline.ending?.isFailure) {
            // Opens the circuit.
            this.current();
        }
        if (this.#link) {
            return "up";
        }
        const now = performance.now();
        if (this.#circuit.isOpen) {
            this.#admit();
        } else if (!this.#connecting || now - this.#connecting.since < PATIENCE_MS) {
            return "untried";
        }
        return now - this.#reachedAt < TAKEOVER_MS ? "failed" : "beyond";
    }

    isAvailable(): boolean {
        this.standing();
        return !this.#circuit.isOpen;
    }

    /** The link, if it is open now. */
    current(): Link | undefined {
        const ending = this.#link?.pipeline.ending;
        if (ending) {
            this.#link = undefined;
            this.#reachedAt = ending.at;
            if (ending.isFailure) {
                this.#fail(ending.at, ending.why);
            }
        } else if (this.#link?.isOutdated) {
            void this.#link.retire(this.#closed);
            this.#link = undefined;
            this.#reachedAt = performance.now();
        }
        return this.#link;
    }

    /** The link; connects where the circuit allows. */
    async link(until: number, signal?: AbortSignal): Promise<Link | Failure> {
        if (this.#closed.aborted) {
            return CLOSED;
        }
        const known = this.current() ?? (this.#denied && performance.now() < this.#denied.until && this.#denied.error);
        if (known) {
            return known;
        }
        this.#admit();
        if (this.#circuit.isOpen) {
            return new Silence("circuit_open", this.silence().message);
        }
        return (await race(this.#connecting?.done, until, [signal])) ?? timedOut(this.address, false);
    }

    /** What is known of a node that has said nothing. */
    silence(): Silence {
        return this.#trouble === undefined ? timedOut(this.address, false) : unreachable(this.address, this.#trouble);
    }

    /** A node of another cluster at this address is as good as none there. */
    withoutStrangers(failure: Failure): Failure {
        if (!(failure instanceof ErrorResponse && failure.reason === "CLUSTER_MISMATCH")) {
            return failure;
        }
        const why = `the node belongs to another cluster (${failure.message})`;
        this.refuses = true;
        this.#rejection = { why, error: failure };
        this.#link?.pipeline.end(true, why);
        this.current();
        return unreachable(this.address, why);
    }

    /** The `CLUSTER_MISMATCH` error, if the node is unavailable because it belongs to another cluster. */
    mismatch(): ErrorResponse | undefined {
        return this.#rejection?.why === this.#trouble ? this.#rejection?.error : undefined;
    }

    /** The failure for a watch, if the last attempt to connect met a certificate from an unknown CA. */
    untrusted(): Silence | undefined {
        if (this.#trouble === undefined || !isUnknownCa(this.#trouble)) {
            return undefined;
        }
        return new Silence("unreachable", `no secure connection to ${this.address}: ${UNTRUSTED} (${this.#trouble})`);
    }

    close(): void {
        this.#link?.pipeline.end(false, CLOSED.message);
    }

    #admit(): void {
        const now = performance.now();
        if (!(this.#connecting || this.#closed.aborted) && this.#circuit.admit(now) !== "refused") {
            const done = this.#open().then((opened) => this.#report(opened));
            this.#connecting = { since: now, done };
        }
    }

    async #open(): Promise<Link | ErrorResponse | string> {
        const { tls, credentials } = this.#options;
        const connectTimeoutMs = this.#connectTimeoutMs;
        if (credentials.isSet && !tls && !isLoopback(this.address)) {
            this.refuses = true;
            return "credentials cannot be sent in plaintext: set the option tls";
        }
        const began = performance.now();
        let channel: Channel | undefined;
        let opened: Link | ErrorResponse | string | undefined;
        try {
            channel = new Channel(this.address, this.#options);
            opened = await race(Link.open(channel, credentials), performance.now() + connectTimeoutMs, [this.#closed]);
        } catch (error) {
            opened = String(error);
        }
        if (!(opened instanceof Link)) {
            channel?.close();
        }
        const elapsedMs = performance.now() - began;
        this.refuses = typeof opened === "string" && elapsedMs < REFUSAL_MS;
        this.#connectTimeoutMs =
            typeof opened === "object"
                ? this.#options.connectTimeoutMs
                : nextSetupTimeoutMs(connectTimeoutMs, elapsedMs);
        return opened ?? `no response within ${connectTimeoutMs} ms`;
    }

    #report(opened: Link | ErrorResponse | string): Link | Failure {
        const now = performance.now();
        this.#connecting = undefined;
        if (typeof opened === "string") {
            this.#fail(now, opened);
            return this.#closed.aborted ? CLOSED : this.silence();
        }
        this.#circuit.succeeded();
        this.#reachedAt = now;
        this.#trouble = undefined;
        if (opened instanceof ErrorResponse) {
            // That is no fault of the node: each call is told.
            this.#denied = { error: opened, until: now + DENIED_MS };
        } else {
            this.#link = opened;
            if (this.#closed.aborted) {
                this.close();
            }
        }
        return opened;
    }

    #fail(at: number, why: string): void {
        this.#circuit.failed(at, Math.random());
        this.#trouble = why;
    }
}
