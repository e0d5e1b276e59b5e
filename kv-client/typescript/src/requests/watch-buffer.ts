// The changes that a watch has received and its caller has not read yet. Does no I/O.
//
// Invariants: only whole commits leave the buffer; an empty buffer accepts a commit of any size, so that every watch
// advances; progress notifications never fill the buffer, so an unread watch of quiet keys keeps a recent position.

import type * as pb from "../generated/kv/v1/kv.js";
import { toBinary } from "../keys.js";

/** Counts only keys and values. A stopped watch needs history to resume, so a burst of small commits must fit. */
const WATCH_DATA_BYTES_MAX = 4 << 20;

/** While the buffers of a client hold more than this together, each is limited to `WATCH_BYTES_MIN`. */
const CLIENT_BYTES_MAX = 64 << 20;
const WATCH_BYTES_MIN = 32 << 10;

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
    #queue: { readonly batch: ChangeBatch; readonly dataBytes: number }[] = [];
    #dataBytes = 0;
    /** The data with its overhead. */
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
        const exceedsShare = this.#memory.bytes >= CLIENT_BYTES_MAX && this.#bytes >= WATCH_BYTES_MIN;
        if (this.#dataBytes >= WATCH_DATA_BYTES_MAX || exceedsShare) {
            this.#begun = [];
            return false;
        }
        this.#begun.push(changes);
        if (!goesOn) {
            for (const batch of [...this.#progress.values(), { changes: this.#begun.flat(), position }]) {
                const dataBytes = batch.changes.reduce((sum, change) => sum + changeBytes(change), 0);
                this.#queue.push({ batch, dataBytes });
                this.#charge(dataBytes, overheadBytes(batch));
            }
            this.#progress.clear();
            this.#begun = [];
        }
        return true;
    }

    take(): ChangeBatch | undefined {
        const first = this.#queue.shift();
        if (first) {
            this.#charge(-first.dataBytes, -overheadBytes(first.batch));
            return first.batch;
        }
        for (const [range, batch] of this.#progress) {
            this.#progress.delete(range);
            return batch;
        }
        return undefined;
    }

    clear(): void {
        this.#charge(-this.#dataBytes, this.#dataBytes - this.#bytes);
        this.#queue = [];
        this.#begun = [];
        this.#progress.clear();
    }

    #charge(dataBytes: number, overhead: number): void {
        this.#dataBytes += dataBytes;
        this.#bytes += dataBytes + overhead;
        this.#memory.bytes += dataBytes + overhead;
    }
}

function overheadBytes({ changes }: ChangeBatch): number {
    return OVERHEAD_BYTES * (changes.length + 1);
}

function changeBytes({ entry, previous }: pb.KeyChange): number {
    const entryBytes = (found: pb.KeyValue | undefined): number => (found ? found.key.length + found.value.length : 0);
    return entryBytes(entry) + entryBytes(previous);
}
