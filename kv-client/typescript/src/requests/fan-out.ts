// Decides which parts of a read of many shards are in flight. Small parts go at once, because the parts for one node
// share a message.
//
// Invariants: a node has at most PARTS_PER_NODE_MAX parts in flight; all parts in flight stay within BYTES_MAX; the parts
// of a node start in order.

import { BATCH_BYTES_MAX } from "../limits.js";

const PARTS_PER_NODE_MAX = 16;

/** Reads count with the largest possible response: 64 parts, or more if they have one key each. */
const BYTES_MAX = 256 << 20;

/** An upper bound on a key with its value, also in an etcd keyspace. */
const ENTRY_BYTES_MAX = 2 << 20;

/** The keys of one request. */
export interface Part {
    /** The shard's leader. Parts without a known leader count as parts of one node. */
    readonly node: bigint;
    readonly keys: Buffer[];
}

interface NodeQueue {
    readonly waiting: Part[];
    inFlight: number;
}

/** An upper bound on the request and on the response. */
function bytesOf({ keys }: Part): number {
    return Math.min(keys.length * ENTRY_BYTES_MAX, BATCH_BYTES_MAX);
}

/** The waiting parts of one call, and the account of those in flight. */
export class FanOut {
    readonly #nodes = new Map<bigint, NodeQueue>();
    #bytes = 0;

    add(part: Part): void {
        this.#queueOf(part).waiting.push(part);
    }

    /** Takes a part that may start. The least busy node goes first, so that large parts use all nodes. */
    start(): Part | undefined {
        let chosen: Part | undefined;
        let least = PARTS_PER_NODE_MAX;
        for (const { waiting, inFlight } of this.#nodes.values()) {
            const [next] = waiting;
            if (next && inFlight < least && this.#bytes + bytesOf(next) <= BYTES_MAX) {
                [chosen, least] = [next, inFlight];
            }
        }
        if (chosen) {
            const queue = this.#queueOf(chosen);
            queue.waiting.shift();
            queue.inFlight++;
            this.#bytes += bytesOf(chosen);
        }
        return chosen;
    }

    finish(part: Part): void {
        this.#queueOf(part).inFlight--;
        this.#bytes -= bytesOf(part);
    }

    /** Reads each part as soon as it may start, also those that a read adds. After an error, no further part starts. */
    run(read: (keys: Buffer[]) => Promise<void>): Promise<void> {
        const { promise, resolve, reject } = Promise.withResolvers<void>();
        let hasFailed = false;
        const fail = (error: unknown): void => {
            hasFailed = true;
            reject(error);
        };
        const fill = (): void => {
            while (!hasFailed) {
                const part = this.start();
                if (!part) {
                    break;
                }
                read(part.keys).then(() => {
                    this.finish(part);
                    fill();
                }, fail);
            }
            if (this.#bytes === 0) {
                resolve();
            }
        };
        fill();
        return promise;
    }

    #queueOf({ node }: Part): NodeQueue {
        const queue = this.#nodes.get(node) ?? { waiting: [], inFlight: 0 };
        this.#nodes.set(node, queue);
        return queue;
    }
}
