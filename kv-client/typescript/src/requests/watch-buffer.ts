// The changes that a watch has received and its caller has not read yet. Does no I/O.
//
// Invariants: only whole commits leave the buffer; an empty buffer accepts a commit of any size, so that every watch
// advances; progress notifications never fill the buffer, so an unread watch of quiet keys keeps a recent position.

import type * as pb from "../generated/kv/v1/kv.js";
import { toBinary } from "../keys.js";

const WATCH_BYTES_MAX = 1 << 20;

/** While the buffers of a client hold more than this together, each is limited to `WATCH_BYTES_MIN`. */
const CLIENT_BYTES_MAX = 64 << 20;
const WATCH_BYTES_MIN = 16 << 10;

/** The memory of a decoded change or position, besides its keys and values. */
const OVERHEAD_BYTES = 256;

/** Whole commits, and the position after them. */
export interface ChangeBatch {
    readonly changes: readonly pb.KeyChange[];
    readonly position: pb.WatchPosition | undefined;
}

/** The memory of all watch buffers of a client. */
export interface WatchMemory {
    bytes: number;
}

export class WatchBuffer {
    readonly #memory: WatchMemory;
    #queue: { readonly batch: ChangeBatch; readonly bytes: number }[] = [];
    #bytes = 0;
    /** The messages of a commit whose last message has not arrived. */
    #begun: pb.KeyChange[][] = [];
    /** The latest progress notification of each key range, in order of arrival. They follow the queue. */
    readonly #progress = new Map<string, ChangeBatch>();

    constructor(memory: WatchMemory) {
        this.#memory = memory;
    }

    /** Returns false if the buffer is full. The watch must then stop, and resume once the buffer has been read. */
    add({ changes, position, goesOn }: pb.WatchChanges): boolean {
        if (changes.length === 0 && this.#begun.length === 0) {
            const range = position
                ? `${position.start.length} ${toBinary(position.start)}${toBinary(position.end)}`
                : "";
            this.#progress.delete(range);
            this.#progress.set(range, { changes, position });
            return true;
        }
        if (this.#bytes >= (this.#memory.bytes < CLIENT_BYTES_MAX ? WATCH_BYTES_MAX : WATCH_BYTES_MIN)) {
            this.#begun = [];
            return false;
        }
        this.#begun.push(changes);
        if (!goesOn) {
            for (const batch of [...this.#progress.values(), { changes: this.#begun.flat(), position }]) {
                const bytes = batch.changes.reduce((sum, change) => sum + changeBytes(change), OVERHEAD_BYTES);
                this.#queue.push({ batch, bytes });
                this.#charge(bytes);
            }
            this.#progress.clear();
            this.#begun = [];
        }
        return true;
    }

    take(): ChangeBatch | undefined {
        const first = this.#queue.shift();
        if (first) {
            this.#charge(-first.bytes);
            return first.batch;
        }
        for (const [range, batch] of this.#progress) {
            this.#progress.delete(range);
            return batch;
        }
        return undefined;
    }

    clear(): void {
        this.#charge(-this.#bytes);
        this.#queue = [];
        this.#begun = [];
        this.#progress.clear();
    }

    #charge(bytes: number): void {
        this.#bytes += bytes;
        this.#memory.bytes += bytes;
    }
}

function changeBytes({ entry, previous }: pb.KeyChange): number {
    const entryBytes = (found: pb.KeyValue | undefined): number => (found ? found.key.length + found.value.length : 0);
    return OVERHEAD_BYTES + entryBytes(entry) + entryBytes(previous);
}
