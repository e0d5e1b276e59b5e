// Distinguishes a slow connection from a dead one: any received byte shows that the node is alive.
//
// grpc-js drops a connection whose ping is not acknowledged in time, even if the acknowledgement waits behind data on a
// slow link, or in the socket while the event loop is busy. So grpc-js only sends the pings, and this module judges.
//
// Node does not read from an HTTP/2 socket while a write to it is blocked. During such a write, the response to a health
// check on a second connection counts instead.
//
// Invariant: a stall of the event loop counts as one check, however long it is.

import type { Socket } from "node:net";
import * as grpc from "@grpc/grpc-js";
import { sizeAllowanceMs } from "./timeouts.js";

export const PING_INTERVAL_MS = 500;

/** How long a ping may wait behind data: the largest flow-control window, 8 MiB, at 1 Mbit/s. */
export const PING_DELAY_MS_MAX = 64_000;

const CHECKS_PER_INTERVAL = 4;
const CHECK_MS = PING_INTERVAL_MS / CHECKS_PER_INTERVAL;

/** Progress is counted once for this many received bytes. */
const PROGRESS_BYTES = 16 << 10;

/** How long a write may wait for room in the socket's buffer, besides the time for its own bytes. */
const BLOCKED_MS_MAX = 4000;

/** A second connection to the same node. */
export interface Probe {
    /** Whether the node responds. Never rejects. */
    ask(): Promise<boolean>;
    close(): void;
}

type Connector = grpc.experimental.SecureConnector;

export class Watchdog {
    /** Grows while bulk data moves. */
    progress = 0;
    readonly #silentChecksMax: number;
    readonly #openProbe: () => Probe;
    #socket: Socket | undefined;
    #timer: NodeJS.Timeout | undefined;
    #knownBytes = 0;
    #silentChecks = 0;
    /** The checks for which the current write may still explain a silence; 0 between writes. */
    #writeChecks = 0;
    #probe: Probe | undefined;

    constructor(pingTimeoutMs: number, openProbe: () => Probe) {
        this.#openProbe = openProbe;
        // The silence begins up to one check before the first silent check.
        this.#silentChecksMax = CHECKS_PER_INTERVAL + Math.max(Math.ceil(pingTimeoutMs / CHECK_MS) - 1, 1);
    }

    /** Wraps a channel's credentials, which are the only part of grpc-js that sees the socket. */
    observe(credentials: grpc.ChannelCredentials): grpc.ChannelCredentials {
        return new ObservingCredentials(credentials, (socket) => {
            this.#socket = socket;
        });
    }

    /** Starts watching a connection that is being pinged. */
    start(onSilence: () => void): void {
        this.#timer = setInterval(() => {
            this.#check();
            if (this.#silentChecks >= this.#silentChecksMax) {
                onSilence();
            }
        }, CHECK_MS).unref();
    }

    stop(): void {
        clearInterval(this.#timer);
        this.#closeProbe();
    }

    writeStarted(bytes: number): void {
        this.#writeChecks = (BLOCKED_MS_MAX + sizeAllowanceMs(bytes)) / CHECK_MS;
    }

    writeEnded(): void {
        this.#writeChecks = 0;
    }

    #check(): void {
        const bytes = this.#socket?.bytesRead ?? 0;
        this.#writeChecks = Math.max(this.#writeChecks - 1, 0);
        if (bytes !== this.#knownBytes) {
            this.progress += Math.floor(bytes / PROGRESS_BYTES) - Math.floor(this.#knownBytes / PROGRESS_BYTES);
            this.#knownBytes = bytes;
            this.#silentChecks = 0;
            if (this.#writeChecks === 0) {
                this.#closeProbe();
            }
        } else if (++this.#silentChecks % CHECKS_PER_INTERVAL === 0 && this.#writeChecks > 0) {
            void this.#askProbe();
        }
    }

    async #askProbe(): Promise<void> {
        this.#probe ??= this.#openProbe();
        if (await this.#probe.ask()) {
            this.#silentChecks = 0;
            this.progress++;
        }
    }

    #closeProbe(): void {
        this.#probe?.close();
        this.#probe = undefined;
    }
}

class ObservingCredentials extends grpc.ChannelCredentials {
    readonly #inner: grpc.ChannelCredentials;
    readonly #onSocket: (socket: Socket) => void;

    constructor(inner: grpc.ChannelCredentials, onSocket: (socket: Socket) => void) {
        super();
        this.#inner = inner;
        this.#onSocket = onSocket;
    }

    _isSecure(): boolean {
        return this.#inner._isSecure();
    }

    _equals(other: grpc.ChannelCredentials): boolean {
        return other === this;
    }

    _createSecureConnector(...parameters: Parameters<grpc.ChannelCredentials["_createSecureConnector"]>): Connector {
        const connector = this.#inner._createSecureConnector(...parameters);
        return {
            connect: (socket) => {
                this.#onSocket(socket);
                return connector.connect(socket);
            },
            waitForReady: () => connector.waitForReady(),
            getCallCredentials: () => connector.getCallCredentials(),
            destroy: () => connector.destroy(),
        };
    }
}
