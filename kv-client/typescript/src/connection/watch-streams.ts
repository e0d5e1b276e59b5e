// The watch streams of one connection. Watches share a stream, because a connection has only 1,024 streams.
//
// Invariants: a stream is always read, so that no watch delays another; a stream closes with its last watch; a watch id
// is never reused, so the late responses of a stopped watch reach no other watch.
//
// Not here: buffering changes and resuming (requests/watch).

import { ErrorResponse, type Failure } from "../failure.js";
import type * as pb from "../generated/kv/v1/kv.js";
import { STREAM_WATCHES_MAX } from "../limits.js";
import { type Channel, type Stream, WATCH } from "./channel.js";

/** Receives the responses of one watch. */
export interface Subscriber {
    started(started: pb.WatchStarted): void;
    changed(changes: pb.WatchChanges): void;
    /** The node has ended the watch. No call follows. */
    ended(error: ErrorResponse): void;
    /** The stream has ended. No call follows. */
    disconnected(failure: Failure): void;
}

export class WatchStreams {
    readonly #channel: Channel;
    #streams: WatchStream[] = [];

    constructor(channel: Channel) {
        this.#channel = channel;
    }

    /** Starts a watch on a channel that is not closed. Returns the function that stops the watch. */
    subscribe(start: pb.StartWatch, bearer: string, subscriber: Subscriber): () => void {
        let stream = this.#streams.find((open) => open.accepts(bearer));
        if (!stream) {
            stream = new WatchStream(this.#channel, bearer);
            this.#streams = [...this.#streams.filter((open) => !open.isRetired), stream];
        }
        return stream.subscribe(start, subscriber);
    }
}

class WatchStream {
    /** Whether the stream takes no further watches. */
    isRetired = false;
    /** A node authenticates a stream only when it opens. */
    readonly #bearer: string;
    readonly #stream: Stream<pb.WatchRequest, pb.WatchResponse>;
    readonly #subscribers = new Map<bigint, Subscriber>();
    /** The requests that wait for the transport, by watch id. A watch that stops meanwhile is never sent. */
    readonly #unsent = new Map<bigint, pb.WatchRequest["request"]>();
    #lastId = 0n;

    constructor(channel: Channel, bearer: string) {
        this.#bearer = bearer;
        this.#stream = channel.open(WATCH, bearer);
        this.#stream.on("data", (response: pb.WatchResponse) => this.#dispatch(response));
        this.#stream.on("drain", () => this.#flush());
        this.#stream.once("status", (status) => this.#disconnect(channel.explain(status)));
    }

    accepts(bearer: string): boolean {
        return !this.isRetired && bearer === this.#bearer && this.#subscribers.size < STREAM_WATCHES_MAX;
    }

    subscribe(start: pb.StartWatch, subscriber: Subscriber): () => void {
        const id = ++this.#lastId;
        this.#subscribers.set(id, subscriber);
        this.#unsent.set(id, { $case: "start", value: start });
        this.#flush();
        return () => {
            if (this.#remove(id) && !this.#unsent.delete(id) && this.#subscribers.size > 0) {
                this.#unsent.set(id, { $case: "stop", value: {} });
                this.#flush();
            }
        };
    }

    #flush(): void {
        for (const [watchId, request] of this.#unsent) {
            if (this.#stream.writableNeedDrain) {
                return;
            }
            this.#unsent.delete(watchId);
            this.#stream.write({ watchId, request });
        }
    }

    #dispatch({ watchId, response }: pb.WatchResponse): void {
        const subscriber = this.#subscribers.get(watchId);
        if (response?.$case === "started") {
            subscriber?.started(response.value);
        } else if (response?.$case === "changes") {
            subscriber?.changed(response.value);
        } else if (response?.$case === "ended") {
            const error = ErrorResponse.read(response.value);
            this.isRetired ||= error.reason === "UNAUTHENTICATED";
            this.#remove(watchId);
            subscriber?.ended(error);
        }
    }

    /** Returns whether the watch was on this stream. */
    #remove(id: bigint): boolean {
        const wasPresent = this.#subscribers.delete(id);
        if (wasPresent && this.#subscribers.size === 0) {
            this.#retire();
            this.#stream.cancel();
        }
        return wasPresent;
    }

    #disconnect(failure: Failure): void {
        const subscribers = [...this.#subscribers.values()];
        this.#subscribers.clear();
        this.#retire();
        for (const subscriber of subscribers) {
            subscriber.disconnected(failure);
        }
    }

    #retire(): void {
        this.isRetired = true;
        this.#unsent.clear();
    }
}
