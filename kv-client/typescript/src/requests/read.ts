// Single-key reads, and multi-key reads that query their shards in parallel.

import { NO_BYTES } from "../arguments.js";
import type { Kind } from "../choice.js";
import { hasReason, InvalidRequestError } from "../errors.js";
import { execute, knownRoutes } from "../execute.js";
import * as pb from "../generated/kv/v1/kv.js";
import { type Binary, toBinary } from "../keys.js";
import { BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX } from "../limits.js";
import type { Route, Routes } from "../routes.js";
import type { Scope } from "../scope.js";
import type { Deadline } from "../waiting.js";
import { FanOut } from "./fan-out.js";

/** How to read. */
export interface Reading {
    readonly read: pb.ReadOptions;
    readonly deadline: Deadline;
    /** The number of a transaction for which what is read is held a moment. */
    readonly reserve?: bigint;
}

export function kindOf({ consistency }: pb.ReadOptions): Kind {
    const { CONSISTENCY_STALE, CONSISTENCY_SNAPSHOT } = pb.Consistency;
    return consistency === CONSISTENCY_STALE || consistency === CONSISTENCY_SNAPSHOT ? "read_anywhere" : "read";
}

export async function get(
    scope: Scope,
    key: Buffer,
    { read, deadline, reserve = 0n }: Reading,
): Promise<pb.KeyValue | undefined> {
    const { response } = await execute(scope, "get", {
        kind: kindOf(read),
        target: key,
        bytes: key.length,
        deadline,
        message: (header) => {
            header.reserve = reserve;
            return { $case: "get", value: { header, key, read } };
        },
    });
    return response.entry;
}

/** Those that exist, by their keys, and whether one request read all of them, which is at one moment. */
export async function getMany(
    scope: Scope,
    keys: readonly Buffer[],
    reading: Reading,
): Promise<{ found: Map<Binary, pb.KeyValue>; isAtOnce: boolean }> {
    const found = new Map<Binary, pb.KeyValue>();
    const distinct = [...new Map(keys.map((key) => [toBinary(key), key])).values()];
    const fanOut = new FanOut();
    const add = (groups: Buffer[][]): void => {
        for (const group of groups) {
            fanOut.add({ node: scope.routes.known?.of(group[0] ?? NO_BYTES)?.leader ?? 0n, keys: group });
        }
    };
    add(byShard(await knownRoutes(scope, reading.deadline), distinct));
    let requests = 0;
    await fanOut.run(async (group) => {
        try {
            for (const entry of await getTogether(scope, group, reading)) {
                found.set(toBinary(entry.key), entry);
            }
            requests++;
        } catch (error) {
            add(divide(scope, group, error));
        }
    });
    return { found, isAtOnce: requests < 2 };
}

async function getTogether(scope: Scope, keys: Buffer[], { read, deadline }: Reading): Promise<pb.KeyValue[]> {
    const { response } = await execute(scope, "batchGet", {
        kind: kindOf(read),
        target: keys[0] ?? NO_BYTES,
        others: keys,
        bytes: keys.reduce((bytes, key) => bytes + key.length + 4, 0),
        deadline,
        message: (header) => ({ $case: "batchGet", value: { header, keys, read } }),
    });
    return response.entries;
}

/** Smaller groups, if the shard was split meanwhile or one answer does not hold the values; throws any other error. */
function divide(scope: Scope, keys: Buffer[], error: unknown): Buffer[][] {
    const isSplit = hasReason(error, "CROSS_SHARD");
    const isTooMuch = error instanceof InvalidRequestError && error.violations.every(({ field }) => field === "keys");
    if (keys.length < 2 || !(isSplit || isTooMuch)) {
        throw error;
    }
    const groups = isSplit && scope.routes.known ? byShard(scope.routes.known, keys) : [];
    const half = keys.length >> 1;
    return groups.length > 1 ? groups : [keys.slice(0, half), keys.slice(half)];
}

/** Groups that fit one request each. What lies in no known shard is kept together, and its request finds out more. */
function byShard(routes: Routes, keys: readonly Buffer[]): Buffer[][] {
    const groups: Buffer[][] = [];
    const filling = new Map<Route | undefined, { keys: Buffer[]; bytes: number }>();
    for (const key of keys) {
        const route = routes.of(key);
        let group = filling.get(route);
        if (!group || group.keys.length === BATCH_OPERATIONS_MAX || group.bytes + key.length > BATCH_BYTES_MAX) {
            group = { keys: [], bytes: 0 };
            filling.set(route, group);
            groups.push(group.keys);
        }
        group.keys.push(key);
        group.bytes += key.length;
    }
    return groups;
}
