// The stored form of a consumer group, which the clients of all languages share.
//
// `consumer:{NAME}` holds the number of partitions, a space, and the watched prefix. Below it, `:part:N` holds the
// acknowledged position of partition N, `:reader:N` is the lock of its reader, and all members share `:members`.
//
// Invariant: a `Group` stands for one definition, and not for a name that another group may have later.
//
// Not here: consuming changes (member, partition), inspecting and deleting groups (admin).

import { checkCount, checkText, LINEARIZABLE, toBounds, toEntry, toKey, toWrites } from "../arguments.js";
import type { Batch, BatchResult, CallOptions, Condition, Data, Entry, Operation } from "../data.js";
import { invalid, ServiceError } from "../errors.js";
import { SLOTS, toBinary } from "../keys.js";
import { type Lock, type LockOptions, Queue } from "../lock.js";
import { get } from "../requests/read.js";
import { Watch, type WatchOptions } from "../requests/watch.js";
import { batch } from "../requests/write.js";
import type { Scope } from "../scope.js";
import { ignore } from "../waiting.js";

export const STATE_PREFIX = "consumer:{";

/** The keys that groups use. Other keys with their prefix are an application's. */
const STATE_KEY = /^consumer:\{[^{}]+\}(:part:[0-9]+|:(members|reader:[0-9]+)(:[0-9a-fA-F]{16})?)?$/;

const PARTITIONS = 8;

/** Each partition costs a watch and a lock. */
const PARTITIONS_MAX = 256;

/** How many partitions one call works on at a time. */
const PARTITIONS_AT_ONCE_MAX = 16;

export interface ResetConsumerOptions extends CallOptions {
    /** Starts a new or reset group at the `position` of a watch of the same keys, instead of now. */
    readonly after?: Uint8Array | undefined;
}

export interface GroupOptions extends ResetConsumerOptions {
    /** The keys to consume. Must match an existing group's prefix. By default, that prefix or all keys. */
    readonly prefix?: Data | undefined;
    /** For a new group: 1 to 256, by default 8. Bounds the number of active members. */
    readonly partitions?: number | undefined;
}

/** The stored definition is absent, or is no longer the one with which a member joined. */
export class StaleGroupError extends ServiceError {}

export class Group {
    readonly scope: Scope;
    readonly name: string;
    readonly key: string;
    readonly prefix: Buffer;
    /** The numbers of all partitions. */
    readonly partitions: readonly number[];
    /** The stored definition. */
    readonly value: Buffer;

    private constructor(scope: Scope, name: string, prefix: Buffer, partitions: number, value?: Buffer) {
        this.scope = scope;
        this.name = name;
        this.key = definitionKey(name);
        this.prefix = prefix;
        this.partitions = Array.from({ length: partitions }, (_, number) => number);
        this.value = value ?? Buffer.concat([Buffer.from(`${partitions} `), prefix]);
    }

    static parse(scope: Scope, name: string, value: Buffer): Group | undefined {
        const [head = ""] = /^\d+ /.exec(toBinary(value)) ?? [];
        const count = Number(head);
        return count > 0 && count <= SLOTS
            ? new Group(scope, name, value.subarray(head.length), count, value)
            : undefined;
    }

    static async find(scope: Scope, name: string, call: CallOptions): Promise<Group | undefined> {
        const entry = await read(scope, definitionKey(name), call);
        const group = entry && Group.parse(scope, name, entry.value);
        if (entry && !group) {
            throw invalid("name", `the key ${entry.key} is not a valid consumer definition`);
        }
        return group;
    }

    static async findOrCreate(scope: Scope, name: string, options: GroupOptions): Promise<Group> {
        const { prefix } = toBounds(options);
        const partitions = checkCount("partitions", options.partitions ?? PARTITIONS, 1, PARTITIONS_MAX);
        const wanted = new Group(scope, name, prefix, partitions);
        for (;;) {
            const found = await Group.find(scope, name, options);
            if (found) {
                if (options.prefix !== undefined && !found.prefix.equals(prefix)) {
                    throw invalid("prefix", `consumer "${name}" watches the prefix "${found.prefix}", not "${prefix}"`);
                }
                return found;
            }
            const conditions = [{ key: wanted.key, exists: false }];
            const operations = [{ put: wanted.key, value: wanted.value }, ...(await wanted.startPositions(options))];
            if ((await wanted.write({ conditions, operations }, options)).applied) {
                return wanted;
            }
        }
    }

    /** Holds while the stored definition is this one. A group that is restored or created alike still satisfies it. */
    get guard(): Condition {
        return { key: this.key, value: this.value };
    }

    /** Throws a `StaleGroupError` unless the stored definition is this one. */
    async checkCurrent(call: CallOptions): Promise<void> {
        const stored = await read(this.scope, this.key, call);
        if (!stored) {
            throw new StaleGroupError("NOT_FOUND", `consumer "${this.name}" was deleted`);
        }
        if (!stored.value.equals(this.value)) {
            const what = "was deleted and created again with another prefix or number of partitions";
            throw new StaleGroupError("REFUSED", `consumer "${this.name}" ${what}: leave it and join again`);
        }
    }

    /** Becomes a member, unless the group was replaced before the membership could prevent its deletion. */
    async join(options: LockOptions, call: CallOptions): Promise<Lock> {
        const membership = await this.members(call).lock({ ...options, mode: "shared" });
        try {
            await this.checkCurrent(call);
        } catch (error) {
            // If the release fails, the membership expires.
            await membership.release().catch(ignore);
            throw error;
        }
        return membership;
    }

    members(call: CallOptions): Queue {
        return new Queue(this.scope, `consumer ${this.name}`, call, `${this.key}:members`);
    }

    reader(partition: number, call: CallOptions): Queue {
        return new Queue(this.scope, `consumer ${this.name}`, call, `${this.key}:reader:${partition}`);
    }

    /** Reads the acknowledged position of a partition. */
    checkpoint(partition: number, call: CallOptions): Promise<Entry | undefined> {
        return read(this.scope, this.#positionKey(partition), call);
    }

    write(writes: Batch, call: CallOptions): Promise<BatchResult> {
        return batch(this.scope, toWrites(writes), this.scope.deadline(call));
    }

    /** Watches the hash slots of one partition. */
    watch(partition: number, options: WatchOptions): Promise<Watch> {
        const firstSlot = (number: number): number => Math.floor((SLOTS * number) / this.partitions.length);
        const slots = { first: firstSlot(partition), last: firstSlot(partition + 1) - 1 };
        return Watch.start(this.scope, { ...options, prefix: this.prefix }, slots);
    }

    /** Returns the position of a partition at `after`, or at the current time. */
    async position(partition: number, options: ResetConsumerOptions): Promise<Buffer> {
        const watch = await this.watch(partition, { ...options, keysOnly: true });
        await watch.close();
        return watch.position;
    }

    /** Returns the writes that move every partition to `after`, or to the current time. */
    startPositions(options: ResetConsumerOptions): Promise<Operation[]> {
        return this.mapPartitions(async (number) => ({
            put: this.#positionKey(number),
            value: await this.position(number, options),
        }));
    }

    /** Runs a bounded number of calls at once. */
    async mapPartitions<T>(work: (partition: number) => Promise<T>): Promise<T[]> {
        const results: T[] = [];
        for (let first = 0; first < this.partitions.length; first += PARTITIONS_AT_ONCE_MAX) {
            results.push(
                ...(await Promise.all(this.partitions.slice(first, first + PARTITIONS_AT_ONCE_MAX).map(work))),
            );
        }
        return results;
    }

    #positionKey(partition: number): string {
        return `${this.key}:part:${partition}`;
    }
}

export function isStateKey(key: Buffer): boolean {
    return STATE_KEY.test(toBinary(key));
}

/** Omits the state of groups from one commit, or each acknowledgement would cause a delivery. */
export function deliverable<E extends { readonly key: Buffer }>(commit: readonly E[]): E[] {
    const matching = new Set(commit.filter(({ key }) => isStateKey(key)).map(({ key }) => toBinary(key)));
    // Unlike an application's key of the same form, a definition changes together with its first position.
    const isState = (key: string) => matching.has(key) && (!key.endsWith("}") || matching.has(`${key}:part:0`));
    return commit.filter(({ key }) => !isState(toBinary(key)));
}

function definitionKey(name: string): string {
    if (/[{}]/.test(checkText("name", name))) {
        throw invalid("name", "must not contain braces");
    }
    return `${STATE_PREFIX}${name}}`;
}

async function read(scope: Scope, key: string, call: CallOptions): Promise<Entry | undefined> {
    const found = await get(scope, toKey(key, "name"), { read: LINEARIZABLE, deadline: scope.deadline(call) });
    return found && toEntry(found);
}
