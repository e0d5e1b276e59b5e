// One subscription of a watch at one node, from its start until it ends or its buffer is full.
//
// Not here: choosing a node and resuming (watch), the shared stream (connection/watch-streams).

import type { Link } from "../connection/link.js";
import type { Subscriber } from "../connection/watch-streams.js";
import type { Core } from "../core.js";
import type { ErrorResponse, Failure } from "../failure.js";
import type * as pb from "../generated/kv/v1/kv.js";
import { ignore } from "../waiting.js";
import { type ChangeBatch, WatchBuffer } from "./watch-buffer.js";

/** Why a feed has ended: by the node's error, or because its stream broke, its buffer was full, or it was closed. */
export type FeedEnd = ErrorResponse | "disconnected" | "full" | "closed";

export class Feed implements Subscriber {
    readonly #core: Core;
    readonly #buffer: WatchBuffer;
    readonly #start = Promise.withResolvers<pb.WatchStarted | Failure | undefined>();
    readonly #unsubscribe: () => void;
    #end: FeedEnd | undefined;
    #wake: () => void = ignore;

    constructor(core: Core, link: Link, bearer: string, start: pb.StartWatch) {
        this.#core = core;
        this.#buffer = new WatchBuffer(core.watchMemory);
        this.#unsubscribe = link.watches.subscribe(start, bearer, this);
    }

    /** The node's first response. Undefined if that was neither a confirmation nor an error, or the feed was closed. */
    get confirmation(): Promise<pb.WatchStarted | Failure | undefined> {
        return this.#start.promise;
    }

    /** Waits for the next changes. Reports the feed's end only after all buffered changes. For one caller at a time. */
    async next(): Promise<ChangeBatch | FeedEnd> {
        for (;;) {
            const found = this.#buffer.take() ?? this.#end;
            if (found) {
                return found;
            }
            await new Promise<void>((resolve) => {
                this.#wake = resolve;
            });
        }
    }

    close(): void {
        this.#buffer.clear();
        this.#start.resolve(undefined);
        this.#finish("closed");
    }

    started(started: pb.WatchStarted): void {
        this.#start.resolve(started);
    }

    changed(changes: pb.WatchChanges): void {
        this.#start.resolve(undefined);
        this.#core.noteSeen(changes.timestamp);
        if (this.#buffer.add(changes)) {
            this.#wake();
        } else {
            this.#finish("full");
        }
    }

    ended(error: ErrorResponse): void {
        this.#start.resolve(error);
        this.#finish(error);
    }

    disconnected(failure: Failure): void {
        this.#start.resolve(failure);
        this.#finish("disconnected");
    }

    #finish(end: FeedEnd): void {
        this.#end = end;
        this.#unsubscribe();
        this.#wake();
    }
}
