// Lists, inspects, resets and deletes consumer groups without joining them.

import type { Claim } from "../claims.js";
import type { CallOptions } from "../data.js";
import { hasReason, ServiceError } from "../errors.js";
import { withJson } from "../json.js";
import { compare } from "../keys.js";
import { Positions } from "../positions.js";
import { Scan } from "../requests/scan.js";
import type { Scope } from "../scope.js";
import { Deadline } from "../waiting.js";
import { Changes } from "./changes.js";
import { Group, isStateKey, type ResetConsumerOptions, STATE_PREFIX } from "./group.js";

/** How long to wait for a partition's first unacknowledged change. A node sends an existing change at once. */
const BACKLOG_TIMEOUT_MS = 1000;
const BACKLOG_POLL_INTERVAL_MS = 10;

/** The definition of a consumer group. */
export interface ConsumerListing {
    readonly name: string;
    /** Empty for all keys. */
    readonly prefix: Buffer;
    readonly partitions: number;
}

export interface ConsumerPartition {
    readonly reader: Claim | undefined;
    /** The version of the first unacknowledged change. */
    readonly waiting: bigint | undefined;
    /** Whether the position was compacted, so that the group must be reset. */
    readonly isLost: boolean;
}

export interface ConsumerState {
    readonly prefix: Buffer;
    /** In join order. */
    readonly members: readonly Claim[];
    readonly partitions: readonly ConsumerPartition[];
}

export async function listGroups(scope: Scope, call: CallOptions): Promise<ConsumerListing[]> {
    const listed: ConsumerListing[] = [];
    for await (const { key, value } of new Scan(scope, { ...call, prefix: STATE_PREFIX })) {
        const name = /^([^{}]+)}$/.exec(key.subarray(STATE_PREFIX.length).toString())?.[1];
        const group = name && Group.parse(scope, name, value);
        if (group) {
            listed.push(withJson({ name, prefix: group.prefix, partitions: group.partitions.length }));
        }
    }
    return listed.sort((one, other) => compare(one.name, other.name));
}

export async function groupState(scope: Scope, name: string, call: CallOptions): Promise<ConsumerState | undefined> {
    const group = await Group.find(scope, name, call);
    if (!group) {
        return undefined;
    }
    const partitions = await group.mapPartitions(async (number): Promise<ConsumerPartition> => {
        const [reader] = await group.reader(number, call).claims();
        try {
            return withJson({ reader, waiting: await firstWaiting(group, number, call), isLost: false });
        } catch (error) {
            if (hasReason(error, "POSITION_COLLECTED") || hasReason(error, "INVALID_REQUEST")) {
                return { reader, waiting: undefined, isLost: true };
            }
            throw error;
        }
    });
    return withJson({ prefix: group.prefix, members: await group.members(call).claims(), partitions });
}

async function firstWaiting(group: Group, partition: number, call: CallOptions): Promise<bigint | undefined> {
    const after = (await group.checkpoint(partition, call))?.value;
    const now = Positions.load(await group.position(partition, call));
    if (!(after?.length && now)) {
        return undefined;
    }
    const changes = new Changes(await group.watch(partition, { ...call, after, keysOnly: true }));
    const deadline = new Deadline(BACKLOG_TIMEOUT_MS);
    try {
        while (Positions.load(changes.position)?.isBehind(now) && deadline.remainingMs > 0) {
            const [first] = (await changes.poll(deadline.within(BACKLOG_POLL_INTERVAL_MS))) ?? [];
            if (first) {
                return first.version;
            }
        }
        return undefined;
    } finally {
        await changes.close();
    }
}

export async function resetGroup(scope: Scope, name: string, options: ResetConsumerOptions): Promise<boolean> {
    const group = await Group.find(scope, name, options);
    if (!group) {
        return false;
    }
    const conditions = [group.guard];
    return (await group.write({ conditions, operations: await group.startPositions(options) }, options)).applied;
}

export async function deleteGroup(scope: Scope, name: string, call: CallOptions): Promise<boolean> {
    const group = await Group.find(scope, name, call);
    if (!group) {
        return false;
    }
    const entries = await new Scan(scope, { ...call, prefix: group.key, keysOnly: true }).toArray();
    const [member] = await group.members(call).claims();
    if (member) {
        throw new ServiceError("REFUSED", `consumer "${name}" has members, such as "${member.owner}": stop them first`);
    }
    const operations = entries.filter(({ key }) => isStateKey(key)).map(({ key }) => ({ delete: key }));
    return (await group.write({ conditions: [group.guard], operations }, call)).applied;
}
