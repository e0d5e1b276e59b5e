// The state that all keyspaces of a client share: connection pool, cluster id, retry budget and highest seen timestamp.
//
// Invariant: once the cluster id is known, a response from another cluster is an error.

import { Budget } from "./budget.js";
import type { Pool } from "./connection/pool.js";
import { AbortError, ClosedError, type Progress } from "./errors.js";
import * as pb from "./generated/kv/v1/kv.js";
import type { Observers } from "./hooks.js";
import { ATTEMPT_MS_MAX } from "./limits.js";
import type { WatchMemory } from "./requests/watch-buffer.js";
import type { Routes } from "./routes.js";
import { Lane } from "./session.js";

/** Most time kept for an answer on its way: also between busy machines it takes less. */
const WAY_BACK_MS = 50;

export interface Settings extends Observers {
    readonly endpoints: readonly string[];
    readonly timeoutMs: number;
    readonly attemptTimeoutMs: number;
    readonly clusterId: string;
}

export class Core {
    readonly pool: Pool;
    readonly settings: Settings;
    readonly budget: Budget = new Budget();
    /** Of writes over several shards, or each shard would get to know the lane of each other. */
    readonly lane: Lane = new Lane();
    readonly watchMemory: WatchMemory = { bytes: 0 };
    /** Empty until a node has told it. */
    clusterId: string;
    /** The highest timestamp that a node told: what is written from then on gets a later one, in whatever shard. */
    seen = 0n;
    /** Those fetched last, of whatever keyspace: they name nodes to ask about one whose own are not known. */
    lastRoutes: Routes | undefined;
    #answeredLast = 0;

    constructor(pool: Pool, settings: Settings) {
        this.pool = pool;
        this.settings = settings;
        this.clusterId = settings.clusterId;
    }

    /** Whom to ask for what any node knows: live nodes first, beginning with the one that answered last. */
    addresses(routes: Routes | undefined): string[] {
        const { endpoints } = this.settings;
        const learned = (routes ?? this.lastRoutes)?.addresses() ?? [];
        const all = [...new Set([...endpoints.slice(this.#answeredLast), ...endpoints, ...learned])];
        return [...new Set([...all.filter((address) => this.pool.get(address).isAvailable()), ...all])];
    }

    answered(address: string): void {
        const position = this.settings.endpoints.indexOf(address);
        if (position >= 0) {
            this.#answeredLast = position;
        }
    }

    noteSeen(timestamp: bigint): void {
        if (timestamp > this.seen) {
            this.seen = timestamp;
        }
    }

    /** Throws if a call must not go on. */
    checkWanted(signal: AbortSignal | undefined, progress?: Progress): void {
        if (signal?.aborted) {
            throw new AbortError(signal.reason, progress);
        }
        if (this.pool.closed.aborted) {
            throw new ClosedError(progress);
        }
    }

    /** The node is told a little less time than there is, so that it says what it waited for before it is given up. */
    header(keyspace: string, until: number): pb.RequestHeader {
        const left = until - performance.now();
        return {
            clusterId: this.clusterId,
            keyspace,
            shardId: 0n,
            epoch: 0n,
            timeoutMs: Math.max(1, Math.min(Math.floor(left - Math.min(left / 10, WAY_BACK_MS)), ATTEMPT_MS_MAX)),
            wrongNode: pb.WrongNode.WRONG_NODE_REDIRECT,
            session: undefined,
            hops: 0,
            began: 0n,
            reserve: 0n,
            seenTimestamp: 0n,
            link: 0n,
            maintenance: false,
            usesDiskReserve: false,
            ingest: false,
            keyspaceIdentity: undefined,
            responseBytesMax: 0,
            trace: undefined,
        };
    }
}
