// Polls the watch of a partition with a timeout.
//
// Invariant: `position` covers only the commits that `poll` has returned. The watch's own position may be ahead,
// because a read that has timed out continues.

import { setImmediate } from "node:timers/promises";
import type { Commit, Watch, WatchEvent } from "../requests/watch.js";
import { ignore, race } from "../waiting.js";
import { deliverable } from "./group.js";

export class Changes {
    position: Buffer;
    readonly #watch: Watch;
    #next: Promise<IteratorResult<Commit, undefined>> | undefined;
    #hasArrived = false;
    #wake: () => void = ignore;

    constructor(watch: Watch) {
        this.position = watch.position;
        this.#watch = watch;
    }

    /**
     * Returns the next commit, or undefined on timeout. Omits the state of consumer groups, or each acknowledgement
     * would cause a delivery. After an error, every later call repeats it.
     */
    async poll(until: number): Promise<WatchEvent[] | undefined> {
        this.#next ??= this.#read();
        if (!this.#hasArrived) {
            // A fresh promise, because each race on the pending read would add a handler that stays while it is idle.
            const { promise: arrival, resolve } = Promise.withResolvers<void>();
            this.#wake = resolve;
            await race(arrival, until, []);
            const { position } = this.#watch;
            // If that position includes a commit, the commit arrives within this turn of the event loop.
            await Promise.race([arrival, setImmediate()]);
            if (!this.#hasArrived) {
                this.position = position;
                return undefined;
            }
        }
        const { value } = await this.#next;
        this.#next = undefined;
        this.position = this.#watch.position;
        return value && deliverable(value.events);
    }

    close(): Promise<void> {
        return this.#watch.close();
    }

    #read(): Promise<IteratorResult<Commit, undefined>> {
        const next = this.#watch.next();
        const arrive = (): void => {
            this.#hasArrived = true;
            this.#wake();
        };
        this.#hasArrived = false;
        next.then(arrive, arrive);
        return next;
    }
}
