// Caches the routing table of one keyspace, which is fetched on demand. The first response also sets the cluster id.
//
// Invariant: concurrent callers share one fetch.
//
// Not here: the table itself (routes), when to refresh it (retry, execute).

import { LIST_ROUTES } from "./connection/channel.js";
import { nextSetupTimeoutMs } from "./connection/timeouts.js";
import type { Core } from "./core.js";
import { CLOSED, ErrorResponse, Failure, hasReason } from "./failure.js";
import type * as pb from "./generated/kv/v1/kv.js";
import { type Binary, toBinary } from "./keys.js";
import { type Route, Routes } from "./routes.js";
import { Troubles } from "./trouble.js";
import { Deadline, race } from "./waiting.js";

/** Most time that one node gets before the next is asked. It grows after a slow, failed fetch. */
const NODE_MS = 1000;

/** Most time for one fetch over all nodes, in node timeouts; callers with a later deadline begin another. */
const NODE_TIMEOUTS_PER_FETCH = 3;

/** Once one endpoint has answered, the others get so long to say that they are of the same cluster. */
const GRACE_MS = 200;

/** The pause between two lookups of the successors of a silent leader. */
const LOOKUP_INTERVAL_MS = 40;

/** Later attempts never leave a silent leader early, so that a replica with a wrong view cannot starve a request. */
const CHECKED_ATTEMPTS_MAX = 2;

type Listed = pb.ListRoutesResponse | Failure;

export class RouteCache {
    known: Routes | undefined;
    readonly #core: Core;
    readonly #keyspace: string;
    #nodeMs = NODE_MS;
    #nextLookupAt = 0;
    #fetching: Promise<Routes | Failure> | undefined;

    constructor(core: Core, keyspace: string) {
        this.#core = core;
        this.#keyspace = keyspace;
    }

    /** Fetches again, or joins a fetch under way. */
    async refresh(until: number, signal: AbortSignal | undefined): Promise<Routes | Failure> {
        this.#fetching ??= this.#fetch().finally(() => {
            this.#fetching = undefined;
        });
        return (await race(this.#fetching, until, [signal])) ?? this.#nobody();
    }

    /** The check that ends an attempt early if `asked` is the shard's leader, falls silent and is replaced. */
    leaderCheck(route: Route, asked: bigint | undefined, attempt: number): (() => boolean) | undefined {
        if (attempt > CHECKED_ATTEMPTS_MAX || asked === undefined || route.leader !== asked) {
            return undefined;
        }
        return () => this.#hasSuccessor(route.start, asked);
    }

    /** Whether the shard is known to have another leader. If not, asks another replica in the background. */
    #hasSuccessor(position: Binary, silent: bigint): boolean {
        const route = this.known?.at(position);
        if (!route) {
            return false;
        }
        if (isSuccessor(route.leader, silent)) {
            return true;
        }
        const others = route.replicas.filter(({ nodeId }) => nodeId !== silent);
        const other = others[Math.floor(Math.random() * others.length)];
        if (other && performance.now() >= this.#nextLookupAt) {
            void this.#lookUp(other.address, silent);
        }
        return false;
    }

    /** Asks a node for the successors of `silent`. Its view of other leaders may be older than ours. */
    async #lookUp(address: string, silent: bigint): Promise<void> {
        this.#nextLookupAt = Number.POSITIVE_INFINITY;
        const answer = await this.#ask(address, performance.now() + NODE_MS);
        this.#nextLookupAt = performance.now() + LOOKUP_INTERVAL_MS;
        for (const { shardId, start, leaderNodeId } of answer instanceof Failure ? [] : answer.shards) {
            const route = this.known?.at(toBinary(start));
            if (route?.shard === shardId && isSuccessor(leaderNodeId, silent) && !isSuccessor(route.leader, silent)) {
                route.leader = leaderNodeId;
            }
        }
    }

    async #fetch(): Promise<Routes | Failure> {
        const core = this.#core;
        const began = performance.now();
        const deadline = new Deadline(this.#nodeMs * NODE_TIMEOUTS_PER_FETCH);
        const isMeeting = core.clusterId === "" && core.settings.endpoints.length > 1;
        const listed = await (isMeeting ? this.#askAll(deadline) : this.#askInTurn(deadline));
        this.#nodeMs =
            listed instanceof Failure ? nextSetupTimeoutMs(this.#nodeMs, performance.now() - began) : NODE_MS;
        if (core.pool.closed.aborted) {
            return CLOSED;
        }
        if (listed instanceof Failure) {
            return listed;
        }
        core.clusterId ||= listed.clusterId;
        const routes = Routes.from(listed, this.known);
        this.known = routes ?? this.known;
        core.lastRoutes = routes ?? core.lastRoutes;
        return routes ?? new ErrorResponse("", `the routes of keyspace "${this.#keyspace}" are damaged`);
    }

    async #askInTurn(deadline: Deadline): Promise<Listed> {
        const core = this.#core;
        const addresses = core.addresses(this.known);
        const troubles = new Troubles();
        let strangers = 0;
        for (const address of addresses) {
            const listed = await this.#ask(
                address,
                address === addresses.at(-1) ? deadline.at : deadline.within(this.#nodeMs),
            );
            if (!(listed instanceof Failure)) {
                core.answered(address);
                return listed;
            }
            troubles.note(address, core.pool.get(address).withoutStrangers(listed));
            if (hasReason(listed, "CLUSTER_MISMATCH") && ++strangers === addresses.length) {
                // It is this client that was told the wrong cluster.
                return listed;
            }
            if (deadline.remainingMs === 0) {
                break;
            }
        }
        return troubles.tell();
    }

    /** Endpoints of two clusters are refused: else the quicker one would decide where writes go. */
    async #askAll(deadline: Deadline): Promise<Listed> {
        const core = this.#core;
        const troubles = new Troubles();
        const found: { address: string; listed: pb.ListRoutesResponse }[] = [];
        const anyFound = new AbortController();
        const all = Promise.all(
            core.settings.endpoints.map(async (address) => {
                const listed = await this.#ask(address, deadline.at);
                if (listed instanceof Failure) {
                    troubles.note(address, listed);
                } else {
                    found.push({ address, listed });
                    anyFound.abort();
                }
            }),
        );
        await race(all, Number.POSITIVE_INFINITY, [anyFound.signal]);
        await race(all, deadline.within(GRACE_MS), [core.pool.closed]);
        const [first] = found;
        if (!first) {
            return troubles.tell();
        }
        const other = found.find(({ listed }) => listed.clusterId !== first.listed.clusterId);
        if (other) {
            const both = [first, other].map(
                ({ address, listed }) => `${address} belongs to cluster ${listed.clusterId}`,
            );
            const error = new ErrorResponse(
                "INVALID_REQUEST",
                `${both.join(" and ")}: remove one, or set the option clusterId`,
            );
            error.violations = [{ field: "endpoints", description: error.message }];
            return error;
        }
        core.answered(first.address);
        return first.listed;
    }

    async #ask(address: string, until: number): Promise<Listed> {
        const core = this.#core;
        const link = await core.pool.get(address).link(until);
        if (link instanceof Failure) {
            return link;
        }
        const header = core.header(this.#keyspace, until);
        const listed = await link.authorized(
            (bearer) => link.channel.ask(LIST_ROUTES, { header }, bearer, until),
            until,
        );
        if (listed instanceof Failure || [listed.clusterId, ""].includes(core.clusterId)) {
            return listed;
        }
        return new ErrorResponse(
            "CLUSTER_MISMATCH",
            `this is cluster ${listed.clusterId}, the client expects ${core.clusterId}`,
        );
    }

    /** No endpoint said anything before the time was up. */
    #nobody(): Failure {
        const troubles = new Troubles();
        for (const address of this.#core.settings.endpoints) {
            troubles.note(address, this.#core.pool.get(address).silence());
        }
        return troubles.tell();
    }
}

function isSuccessor(leader: bigint, silent: bigint): boolean {
    return leader !== 0n && leader !== silent;
}
