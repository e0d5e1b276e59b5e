// One gRPC connection to a node, and the methods that the client calls. With the watchdog, it contains all
// code specific to grpc-js.
//
// Invariant: closing the channel destroys its socket in any connection state, even if the node is unresponsive.
//
// Not here: connecting and reconnecting (pool).

import { isIP } from "node:net";
import { checkServerIdentity, type SecureContext } from "node:tls";
import * as grpc from "@grpc/grpc-js";
import { splitAddress } from "../address.js";
import { ErrorResponse, type Failure, lost, NOT_TRUSTED, Silence, timedOut } from "../failure.js";
import { LoginRequest, LoginResponse } from "../generated/kv/access/v1/access.js";
import * as admin from "../generated/kv/admin/v1/admin.js";
import * as pb from "../generated/kv/v1/kv.js";
import { MESSAGE_BYTES_MAX } from "../limits.js";
import { ignore } from "../waiting.js";
import { PING_DELAY_MS_MAX, PING_INTERVAL_MS, type Probe, Watchdog } from "./watchdog.js";

export type Stream<Request, Response> = grpc.ClientDuplexStream<Request, Response>;

export interface Method<Request, Response> {
    readonly path: string;
    readonly encode: (request: Request) => Buffer;
    readonly decode: (bytes: Buffer) => Response;
}

function method<Request, Response>(
    path: string,
    request: { encode(message: Request): { finish(): Uint8Array } },
    response: { decode(bytes: Uint8Array): Response },
): Method<Request, Response> {
    const encode = (message: Request): Buffer => {
        const { buffer, byteOffset, byteLength } = request.encode(message).finish();
        return Buffer.from(buffer, byteOffset, byteLength);
    };
    return { path, encode, decode: (bytes) => response.decode(bytes) };
}

export const PIPELINE = method("/kv.v1.KvService/Pipeline", pb.PipelineRequest, pb.PipelineResponse);
export const WATCH = method("/kv.v1.KvService/Watch", pb.WatchRequest, pb.WatchResponse);
export const LIST_ROUTES = method("/kv.v1.KvService/ListRoutes", pb.ListRoutesRequest, pb.ListRoutesResponse);
export const LOGIN = method("/kv.access.v1.AccessService/Login", LoginRequest, LoginResponse);

/** Only that it is answered counts, so its fields are left out. */
const HEALTH: Method<object, true> = {
    path: "/grpc.health.v1.Health/Check",
    encode: () => Buffer.alloc(0),
    decode: () => true,
};

const ADMIN = "/kv.admin.v1.AdminService";
export const CREATE_KEYSPACE = method(
    `${ADMIN}/CreateKeyspace`,
    admin.CreateKeyspaceRequest,
    admin.CreateKeyspaceResponse,
);
export const LIST_KEYSPACES = method(`${ADMIN}/ListKeyspaces`, admin.ListKeyspacesRequest, admin.ListKeyspacesResponse);
export const DELETE_KEYSPACE = method(
    `${ADMIN}/DeleteKeyspace`,
    admin.DeleteKeyspaceRequest,
    admin.DeleteKeyspaceResponse,
);

const OPTIONS: grpc.ChannelOptions = {
    // A node that is silent but keeps its socket is noticed by pings.
    "grpc.keepalive_time_ms": PING_INTERVAL_MS,
    "grpc.max_receive_message_length": MESSAGE_BYTES_MAX,
    "grpc-node.flow_control_window": 4 << 20,
    // Only this client knows what may be sent again.
    "grpc.enable_retries": 0,
    "grpc.use_local_subchannel_pool": 1,
    "grpc.enable_channelz": 0,
    "grpc.enable_http_proxy": 0,
    "grpc.primary_user_agent": "kv-client-typescript",
};

const SCHEME = "kv-node";
const SIGNAL_OPTION = "kv-client.signal";

/**
 * grpc-js closes a connection only by agreement: one to a node that is paused or cut off would stay, and keep the program
 * alive. But it gives `net.connect` the address as its resolver made it, so this one adds a signal that ends the socket.
 */
class EndableAddress implements grpc.experimental.Resolver {
    #tell: (() => void) | undefined;

    constructor(
        target: grpc.experimental.GrpcUri,
        listener: grpc.experimental.ResolverListener,
        options: grpc.ChannelOptions,
    ) {
        const ending: AbortSignal = options[SIGNAL_OPTION];
        const address = {
            ...splitAddress(target.path),
            // A channel that failed connects once more a second after it was closed, and Node overlooks a signal that
            // has aborted before. So that attempt fails here, before it has a socket.
            get signal(): AbortSignal {
                ending.throwIfAborted();
                return ending;
            },
        };
        this.#tell = () => listener(grpc.experimental.statusOrFromValue([{ addresses: [address] }]), {}, null, "");
    }

    static getDefaultAuthority(target: grpc.experimental.GrpcUri): string {
        return target.path;
    }

    updateResolution(): void {
        process.nextTick(() => {
            const tell = this.#tell;
            this.#tell = undefined;
            tell?.();
        });
    }

    destroy(): void {
        this.#tell = undefined;
    }
}

grpc.experimental.registerResolver(SCHEME, EndableAddress);

export interface ChannelSettings {
    readonly tls: SecureContext | undefined;
    readonly pingTimeoutMs: number;
    readonly compression?: boolean;
}

export class Channel {
    readonly address: string;
    readonly watchdog: Watchdog;
    readonly #client: grpc.Client;
    readonly #isSecure: boolean;
    readonly #compression: boolean;
    readonly #ending = new AbortController();
    readonly #calls = new Set<{ cancel(): void }>();

    constructor(address: string, { tls, pingTimeoutMs, compression = false }: ChannelSettings) {
        const { host } = splitAddress(address);
        const options = {
            ...OPTIONS,
            "grpc.default_authority": address,
            "grpc.keepalive_timeout_ms": pingTimeoutMs + PING_DELAY_MS_MAX,
            [SIGNAL_OPTION]: this.#ending.signal,
        };
        // TLS names no server by an IP address, and Node warns of that. The certificate is checked against it all the same.
        const name = tls && isIP(host) ? { "grpc.ssl_target_name_override": "unnamed.invalid" } : {};
        const security = tls
            ? grpc.credentials.createFromSecureContext(tls, {
                  checkServerIdentity: (_, shown) => checkServerIdentity(host, shown),
              })
            : grpc.credentials.createInsecure();
        this.address = address;
        this.#isSecure = tls !== undefined;
        this.#compression = compression;
        this.watchdog = new Watchdog(pingTimeoutMs, () => probe(address, { tls, pingTimeoutMs }));
        this.#client = new grpc.Client(`${SCHEME}:${address}`, this.watchdog.observe(security), {
            ...options,
            ...name,
        });
    }

    get isClosed(): boolean {
        return this.#ending.signal.aborted;
    }

    /** How many calls and streams are open. */
    get openCalls(): number {
        return this.#calls.size;
    }

    ask<Request, Response>(
        { path, encode, decode }: Method<Request, Response>,
        request: Request,
        bearer: string,
        until: number,
    ): Promise<Response | Failure> {
        if (this.isClosed) {
            return Promise.resolve(lost(this.address, "it was closed", false));
        }
        return new Promise((resolve) => {
            const options = { deadline: Date.now() + Math.ceil(until - performance.now()) };
            const done = (error: grpc.ServiceError | null, response?: Response): void => {
                this.#calls.delete(call);
                resolve(error ? this.explain(error) : (response ?? lost(this.address, "the answer is empty", true)));
            };
            const call = this.#client.makeUnaryRequest(path, encode, decode, request, metadata(bearer), options, done);
            this.#calls.add(call);
        });
    }

    /** Of a channel that is not closed. */
    open<Request, Response>(
        { path, encode, decode }: Method<Request, Response>,
        bearer: string,
    ): Stream<Request, Response> {
        const headers = metadata(bearer);
        if (path === PIPELINE.path) {
            // Asks for empty responses while a large request arrives.
            headers.set("kv-receipts", "1");
        }
        if (this.#compression) {
            headers.set("kv-response-encoding", "gzip");
        }
        const stream = this.#client.makeBidiStreamRequest(path, encode, decode, headers);
        this.#calls.add(stream);
        // Its status says the same, and an error that nobody listens to would end the program.
        stream.on("error", ignore);
        stream.on("status", () => this.#calls.delete(stream));
        return stream;
    }

    /** What a status means: the answer of a node, or what grpc-js makes of a connection that broke. */
    explain(status: grpc.StatusObject): Failure {
        const error = ErrorResponse.read({
            code: status.code,
            message: status.details,
            details: detailsOf(status),
        });
        if (error.reason !== "") {
            return error;
        }
        if (status.code === grpc.status.DEADLINE_EXCEEDED) {
            return timedOut(this.address, true);
        }
        const { OK, UNKNOWN, UNAVAILABLE, INTERNAL, CANCELLED } = grpc.status;
        const isBroken = [OK, UNKNOWN, UNAVAILABLE, INTERNAL, CANCELLED].includes(status.code);
        return isBroken ? lost(this.address, describe(status), true) : error;
    }

    /** What to look at if something is there, but no stream could be opened; empty if the status says enough. */
    advice({ details }: grpc.StatusObject): string {
        if (details.includes("HTTP status code")) {
            return " (use the node's gRPC port, not its HTTP port)";
        }
        if (isUnknownCa(details)) {
            return ` (${NOT_TRUSTED}: give the cluster's CA as tls.ca)`;
        }
        if (
            !/ECONNRESET|EPIPE|Protocol error|Failed to connect|Connection dropped|wrong version|before secure/.test(
                details,
            )
        ) {
            return "";
        }
        return ` (does it ${this.#isSecure ? "support" : "require"} TLS? Is it the node's gRPC port, not its Redis port?)`;
    }

    close(): void {
        if (!this.isClosed) {
            for (const call of this.#calls) {
                call.cancel();
            }
            this.watchdog.stop();
            this.#client.close();
            this.#ending.abort();
        }
    }
}

function probe(address: string, settings: ChannelSettings): Probe {
    const channel = new Channel(address, settings);
    return {
        ask: async () =>
            !((await channel.ask(HEALTH, {}, "", performance.now() + settings.pingTimeoutMs)) instanceof Silence),
        close: () => channel.close(),
    };
}

/** Whether no trusted CA has signed the node's certificate. grpc-js keeps only OpenSSL's text of that error. */
export function isUnknownCa(why: string): boolean {
    return /self.signed certificate|unable to (verify|get).* certificate|certificate signature failure/.test(why);
}

/** The cause, without what grpc-js says around it. */
export function describe({ details }: grpc.StatusObject): string {
    const cause = details.replace(/^No connection established\. Last error: (Error: )?/, "");
    const bare = cause.replace(/( \(\d{4}-[^)]*\))?\.?( Resolution note: .*)?$/s, "").trim();
    return bare || "the stream ended";
}

function metadata(bearer: string): grpc.Metadata {
    const sent = new grpc.Metadata();
    if (bearer !== "") {
        sent.set("authorization", `Bearer ${bearer}`);
    }
    return sent;
}

function detailsOf(status: grpc.StatusObject): pb.Failure["details"] {
    const [encoded] = status.metadata.get("grpc-status-details-bin");
    try {
        return encoded instanceof Buffer ? pb.Failure.decode(encoded).details : [];
    } catch {
        return [];
    }
}
