// The client: connects, hands out and manages keyspaces, closes.
//
// Not here: the requests (keyspace).

import { X509Certificate } from "node:crypto";
import { setImmediate } from "node:timers/promises";
import { createSecureContext, type SecureContext } from "node:tls";
import { readEndpoints } from "./address.js";
import { AdminCall } from "./admin.js";
import { checkFlag, checkObject, checkOptions, checkText, checkTimeout } from "./arguments.js";
import { Credentials, type Proof } from "./connection/credentials.js";
import { Pool } from "./connection/pool.js";
import { Core } from "./core.js";
import type { CallOptions } from "./data.js";
import { invalid, UNSENT, UnreachableError } from "./errors.js";
import { ErrorResponse, Silence } from "./failure.js";
import { FIELDS } from "./fields.js";
import { type Hook, type Logger, toObservers } from "./hooks.js";
import { Keyspace } from "./keyspace.js";
import {
    type CreateKeyspaceOptions,
    createKeyspace,
    deleteKeyspace,
    type KeyspaceInfo,
    listKeyspaces,
} from "./requests/keyspaces.js";
import { DEFAULT_KEYSPACE, Scope } from "./scope.js";
import { type Deadline, sleepUntil } from "./waiting.js";

/** Handles that are kept by name, so that asking for a keyspace again finds its routes. */
const KEYSPACES_KEPT_MAX = 1024;

/** Before `connect` asks again whether a slow node has answered. */
const PAUSE_MS = 50;

/** Answers after which no call could succeed, so that `connect` tells them. */
const HOPELESS = ["CLUSTER_MISMATCH", "INVALID_REQUEST", "UNAUTHENTICATED"];

/** TLS options. Each is the content of a PEM file, not its path. */
export interface TlsOptions {
    /** The trusted CA. Defaults to the CAs that Node.js trusts. */
    readonly ca?: string | Buffer | undefined;
    /** A client certificate for mutual TLS. Requires `key`. */
    readonly cert?: string | Buffer | undefined;
    readonly key?: string | Buffer | undefined;
}

export interface ConnectOptions extends Proof {
    /** The default timeout of a call, including retries. The default of 5 s allows for several elections. */
    readonly timeoutMs?: number | undefined;
    /** The timeout of one attempt, after which another node is tried. Default 2 s; it grows for slow or large requests. */
    readonly attemptTimeoutMs?: number | undefined;
    /** The timeout for connecting to a node. Default 1 s; it doubles after each timeout, up to 8 s. */
    readonly connectTimeoutMs?: number | undefined;
    /** How long a pinged connection may stay silent before it is considered dead. Default 1 s. */
    readonly pingTimeoutMs?: number | undefined;
    /** Asks nodes to compress large responses with gzip. This trades CPU time for bandwidth. Off by default. */
    readonly compression?: boolean | undefined;
    /** Rejects nodes of any other cluster. By default, the client adopts the cluster id of the first response. */
    readonly clusterId?: string | undefined;
    /** The keyspace of calls made directly on the client. Defaults to `default`. */
    readonly keyspace?: string | undefined;
    /** Enables TLS. `true` uses the CAs that Node.js trusts. */
    readonly tls?: boolean | TlsOptions | undefined;
    /** Receives retries at the level debug, and background failures at warn. By default, nothing is logged. */
    readonly logger?: Logger | undefined;
    /** Observe every request, for metrics and tracing. */
    readonly hooks?: readonly Hook[] | undefined;
    /** Aborts connecting. Has no effect once the client is connected. */
    readonly signal?: AbortSignal | undefined;
}

/** A client for a cluster, which supports any number of concurrent calls. It also acts as its default keyspace. */
export class Client extends Keyspace implements AsyncDisposable {
    readonly #core: Core;
    readonly #scope: Scope;
    readonly #keyspaces = new Map<string, Handle>();

    /** @internal */
    constructor(scope: Scope) {
        super(scope);
        this.#core = scope.core;
        this.#scope = scope;
        this.#keyspaces.set(scope.name, toHandle(scope));
    }

    /** The cluster's id, or undefined if it is not known yet. */
    get clusterId(): string | undefined {
        return this.#core.clusterId || undefined;
    }

    /** Returns a keyspace by name. It need not exist yet, but requests fail until it does. */
    keyspace(name: string): Keyspace {
        return this.#handle(name).keyspace;
    }

    /** Creates a keyspace, and returns it once it is ready. Rejects with `AlreadyExistsError` if the name is taken. */
    async createKeyspace(name: string, options: CreateKeyspaceOptions = {}): Promise<Keyspace> {
        const call = this.#adminCall(options, FIELDS.createKeyspace);
        const { scope, keyspace } = this.#handle(checkText("name", name));
        await createKeyspace(call, scope, options);
        return keyspace;
    }

    /** Lists the keyspaces by name. */
    async keyspaces(options: CallOptions = {}): Promise<KeyspaceInfo[]> {
        return await listKeyspaces(this.#adminCall(options, FIELDS.call));
    }

    /** Deletes a keyspace with all its data, irreversibly. Returns whether it existed. */
    async deleteKeyspace(name: string, options: CallOptions = {}): Promise<boolean> {
        return await deleteKeyspace(this.#adminCall(options, FIELDS.call), checkText("name", name));
    }

    /** Closes all connections. Pending calls fail. Leases and locks that are still held are left to expire. */
    async close(): Promise<void> {
        this.#core.pool.close();
        // Sockets and calls end in the next turn of the event loop.
        await setImmediate();
    }

    [Symbol.asyncDispose](): Promise<void> {
        return this.close();
    }

    #handle(name: string): Handle {
        const handle = this.#keyspaces.get(name) ?? toHandle(new Scope(this.#core, checkText("keyspace", name)));
        if (this.#keyspaces.size < KEYSPACES_KEPT_MAX) {
            this.#keyspaces.set(name, handle);
        }
        return handle;
    }

    #adminCall(options: CallOptions, fields: readonly string[]): AdminCall {
        checkOptions(options, fields);
        return new AdminCall(this.#scope, this.#scope.deadline(options));
    }
}

/** A public keyspace with its internal state. */
interface Handle {
    readonly scope: Scope;
    readonly keyspace: Keyspace;
}

function toHandle(scope: Scope): Handle {
    return { scope, keyspace: new Keyspace(scope) };
}

/**
 * Connects to a cluster. Endpoints are the `host:port` of nodes, as an array or comma-separated. One reachable node is
 * enough to discover the others.
 */
export async function connect(endpoints: string | readonly string[], options: ConnectOptions = {}): Promise<Client> {
    checkObject("options", options, FIELDS.connect);
    const { timeoutMs = 5000, attemptTimeoutMs = 2000, connectTimeoutMs = 1000 } = options;
    const { pingTimeoutMs = 1000, clusterId, keyspace = DEFAULT_KEYSPACE, tls = false, signal } = options;
    const pool = new Pool({
        connectTimeoutMs: checkTimeout("connectTimeoutMs", connectTimeoutMs),
        pingTimeoutMs: checkTimeout("pingTimeoutMs", pingTimeoutMs),
        tls: tls === false ? undefined : toSecureContext(tls === true ? {} : checkObject("tls", tls, FIELDS.tls)),
        compression: checkFlag("compression", options.compression ?? false),
        credentials: new Credentials(options),
    });
    const core = new Core(pool, {
        ...toObservers(options.logger, options.hooks),
        endpoints: readEndpoints(endpoints),
        timeoutMs: checkTimeout("timeoutMs", timeoutMs),
        attemptTimeoutMs: checkTimeout("attemptTimeoutMs", attemptTimeoutMs),
        clusterId: clusterId === undefined ? "" : checkText("clusterId", clusterId),
    });
    const scope = new Scope(core, checkText("keyspace", keyspace));
    try {
        await reach(scope, scope.deadline({ signal }));
    } catch (error) {
        pool.close();
        throw error;
    }
    return new Client(scope);
}

/** Nearly any answer will do: a cluster that is still starting has no keyspace yet. */
async function reach({ core, routes }: Scope, deadline: Deadline): Promise<void> {
    core.checkWanted(deadline.signal);
    const missing = await core.pool.awaitToken(deadline.at, deadline.signal);
    if (missing) {
        core.checkWanted(deadline.signal);
        throw new ErrorResponse("UNAUTHENTICATED", missing.message).toError(UNSENT);
    }
    for (;;) {
        core.checkWanted(deadline.signal);
        const answer = await routes.refresh(deadline.at, deadline.signal);
        core.checkWanted(deadline.signal);
        if (answer instanceof ErrorResponse && HOPELESS.includes(answer.reason)) {
            throw answer.toError({ ...UNSENT, attempts: 1 });
        }
        if (!(answer instanceof Silence)) {
            return;
        }
        // Where all refuse, that is told at once. What is slow may be this process, whose event loop is busy as it starts.
        const allRefuse = core.settings.endpoints.every((address) => core.pool.get(address).refuses);
        if (allRefuse || deadline.remainingMs <= PAUSE_MS) {
            throw new UnreachableError(answer.message);
        }
        await sleepUntil(deadline.within(PAUSE_MS), [deadline.signal]);
    }
}

function toSecureContext({ ca, cert, key }: TlsOptions): SecureContext {
    if ((cert === undefined) !== (key === undefined)) {
        throw invalid("tls", "cert and key must be set together");
    }
    try {
        // Node takes any text for an authority, and then trusts nobody.
        void (ca === undefined || new X509Certificate(ca));
    } catch {
        throw invalid("tls.ca", "holds no certificate: give the contents of a PEM file, not its name");
    }
    if (/BEGIN ENCRYPTED PRIVATE KEY|4,ENCRYPTED/.test(String(key))) {
        throw invalid("tls.key", "the private key is encrypted: decrypt it with `openssl pkey -in KEY -out NEW_KEY`");
    }
    try {
        return createSecureContext({ ca, cert, key });
    } catch {
        // Node's own message may quote what it was given.
        throw invalid("tls.cert", "must be a certificate in PEM, and tls.key its key");
    }
}
