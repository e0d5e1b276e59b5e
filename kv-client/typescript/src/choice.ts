// Chooses the node for each attempt of a request.
//
// The shard's leader is preferred. If it has just failed, another replica is tried, because replicas learn of the new
// leader first. A leader that was never reachable may be alive on another network, such as a container's, so the
// request is then forwarded through a connected node.

import type { Node } from "./connection/pool.js";
import type * as pb from "./generated/kv/v1/kv.js";
import type { Route } from "./routes.js";
import type { Scope } from "./scope.js";

/** A write under a session, a read of what only the leader knows, or a read from any replica. */
export type Kind = "write" | "read" | "read_anywhere";

export interface Choice {
    readonly node: Node;
    /** Undefined if the node only sends the request on. */
    readonly nodeId: bigint | undefined;
    /** Whether connecting may take all the time there is. */
    readonly isOnly: boolean;
}

/** What the attempts before tell. */
export interface Before {
    /** Did not serve the last one. */
    readonly avoid: string | undefined;
    /** Where the turn through the replicas begins. */
    readonly turn: number;
}

export function choose(scope: Scope, route: Route, kind: Kind, before: Before): Choice | undefined {
    const { pool } = scope.core;
    const { replicas } = route;
    const leader = kind === "read_anywhere" ? undefined : replicas.find(({ nodeId }) => nodeId === route.leader);
    const freshLeader = leader?.address === before.avoid ? undefined : leader;
    const led = freshLeader && ifLive(scope, freshLeader, before);
    if (led) {
        return led;
    }
    const forwarder = leader && pool.get(leader.address).standing() === "beyond" && detour(scope, before);
    if (forwarder) {
        return forwarder;
    }
    const first = before.turn % replicas.length;
    const others = [...replicas.slice(first), ...replicas.slice(0, first)].filter(
        ({ address }) => address !== before.avoid,
    );
    for (const replica of [...others.filter(({ voter }) => voter), ...others.filter(({ voter }) => !voter)]) {
        const choice = ifLive(scope, replica, before);
        if (choice) {
            return choice;
        }
    }
    const any = freshLeader ?? others[0] ?? replicas[0];
    return detour(scope, before) ?? (any && { node: pool.get(any.address), nodeId: any.nodeId, isOnly: true });
}

function ifLive(scope: Scope, { address, nodeId }: pb.RouteReplica, before: Before): Choice | undefined {
    const node = scope.core.pool.get(address);
    const standing = node.standing();
    if (standing === "failed" || standing === "beyond") {
        return undefined;
    }
    return { node, nodeId, isOnly: standing === "up" || !detour(scope, before) };
}

/** A connected node, which sends on what it does not serve. */
function detour({ core, routes }: Scope, { avoid }: Before): Choice | undefined {
    const nodes = core.addresses(routes.known).map((address) => core.pool.get(address));
    const node = nodes.find((candidate) => candidate.standing() === "up" && candidate.address !== avoid);
    return node && { node, nodeId: undefined, isOnly: true };
}
