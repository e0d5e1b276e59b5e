// The routing table of a keyspace: each shard's range, epoch, leader and addresses.
//
// Invariants: routes are sorted and disjoint; a route is never replaced by one with a lower epoch.
//
// Not here: fetching routes (route-cache), choosing a node (choice).

import type * as pb from "./generated/kv/v1/kv.js";
import {
    type Binary,
    byStart,
    contains,
    encode,
    isEmpty,
    type KeyRange,
    type Layout,
    overlap,
    rangeOf,
    toBinary,
} from "./keys.js";
import { Lane } from "./session.js";

/** Where one shard is served. */
export interface Route extends KeyRange {
    readonly shard: bigint;
    readonly epoch: bigint;
    /** A node's address can change within an epoch. */
    replicas: readonly pb.RouteReplica[];
    readonly lane: Lane;
    /** 0 if it is not known. */
    leader: bigint;
}

/** Distinguishes a keyspace from the others that have had its name. */
export interface Identity {
    readonly keyspaceId: number;
    /** Undefined if only the id counts. Older nodes report no generation. */
    readonly generation: bigint | undefined;
}

export class Routes implements Identity, Layout {
    readonly keyspaceId: number;
    readonly generation: bigint | undefined;
    readonly isHashed: boolean;
    #shards: readonly Route[];

    private constructor(answer: pb.ListRoutesResponse, shards: readonly Route[]) {
        this.keyspaceId = answer.keyspaceId;
        this.generation = answer.generation;
        this.isHashed = answer.hashed;
        this.#shards = shards;
    }

    /** Undefined if the answer is damaged. Lanes of known shards go on, and so do routes that are newer than the answer. */
    static from(answer: pb.ListRoutesResponse, previous: Routes | undefined): Routes | undefined {
        const known = new Map(previous?.shards.map((route) => [route.shard, route]));
        const received = answer.shards.map((route) => toRoute(route, known.get(route.shardId))).sort(byStart);
        const isDamaged = (route: Route, index: number): boolean => {
            const next = received[index + 1];
            return isEmpty(route) || (next !== undefined && overlap(route, next));
        };
        if (received.some(isDamaged)) {
            return undefined;
        }
        const kept = received.flatMap(({ shard, epoch }) => {
            const route = known.get(shard);
            return route && route.epoch > epoch ? [route] : [];
        });
        if (kept.length === 0) {
            return new Routes(answer, received);
        }
        // The node's catalog is the older one. Where its routes leave holes beside the newer ones, what was known stays.
        for (const route of [...received, ...known.values()]) {
            if (!kept.some((other) => other.shard === route.shard || overlap(other, route))) {
                kept.push(route);
            }
        }
        return new Routes(answer, kept.sort(byStart));
    }

    get shards(): readonly Route[] {
        return this.#shards;
    }

    /** Whether these are the routes of a later keyspace. Ids and generations only grow. */
    supersede({ keyspaceId, generation }: Identity): boolean {
        return this.keyspaceId > keyspaceId || (generation !== undefined && (this.generation ?? 0n) > generation);
    }

    /** The shard of a user's key; undefined in a hole. */
    of(key: Buffer): Route | undefined {
        return this.at(encode(this, toBinary(key)));
    }

    at(encoded: Binary): Route | undefined {
        let low = 0;
        let high = this.#shards.length;
        while (low < high) {
            const middle = (low + high) >>> 1;
            const route = this.#shards[middle];
            if (!route || contains(route, encoded)) {
                return route;
            }
            if (encoded < route.start) {
                high = middle;
            } else {
                low = middle + 1;
            }
        }
        return undefined;
    }

    /** Takes over what a node said. Routes that overlap a newer one go; the next lookup in such a hole fetches all. */
    merge(hint: pb.RouteHint): void {
        for (const received of [hint.shard, ...hint.current]) {
            if (received?.keyspaceId === this.keyspaceId) {
                this.#mergeOne(received);
            }
        }
    }

    #mergeOne(received: pb.ShardRoute): void {
        const known = this.#shards.find(({ shard }) => shard === received.shardId);
        if (known && known.epoch >= received.epoch) {
            if (known.epoch === received.epoch) {
                known.leader = received.leaderNodeId;
                known.replicas = received.replicas;
            }
            return;
        }
        const route = toRoute(received, known);
        if (!isEmpty(route)) {
            this.#shards = [...this.#shards.filter((other) => other !== known && !overlap(other, route)), route].sort(
                byStart,
            );
        }
    }

    addresses(): string[] {
        return this.#shards.flatMap(({ replicas }) => replicas.map(({ address }) => address));
    }
}

function toRoute(received: pb.ShardRoute, known: Route | undefined): Route {
    const { shardId: shard, epoch, replicas, leaderNodeId: leader } = received;
    return { ...rangeOf(received), shard, epoch, replicas, leader, lane: known?.lane ?? new Lane() };
}
