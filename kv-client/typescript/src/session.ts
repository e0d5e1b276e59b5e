// Assigns sequence numbers to writes, so that a retried write is applied exactly once.
//
// Each shard has its own sequence (a lane), so that a write that is stuck on one shard does not force other shards to
// retain replies. A shard stores a limited number of replies per client id, so a lane switches to a new id when its
// window is full.
//
// Invariants: a sequence number is never reused; the lowest unfinished sequence never passes a pending write.
//
// Not here: when to retry a write (retry).

import { randomBytes } from "node:crypto";
import type * as pb from "./generated/kv/v1/kv.js";
import { SESSION_WINDOW_MAX } from "./limits.js";

/** A write that is awaited. */
export class Write {
    readonly #numbers: Numbers;
    readonly #sequence: number;

    constructor(numbers: Numbers) {
        this.#numbers = numbers;
        this.#sequence = numbers.next++;
        numbers.unfinished.add(this.#sequence);
    }

    /** For one attempt. */
    session(): pb.Session {
        const { clientId, lowest } = this.#numbers;
        return { clientId, sequence: BigInt(this.#sequence), lowestUnfinished: BigInt(lowest) };
    }

    /** Nobody awaits it any more, whatever became of it. */
    finish(): void {
        const numbers = this.#numbers;
        numbers.unfinished.delete(this.#sequence);
        while (numbers.lowest < numbers.next && !numbers.unfinished.has(numbers.lowest)) {
            numbers.lowest++;
        }
    }
}

/** A client id and its sequence. */
class Numbers {
    readonly clientId: Buffer = randomBytes(16);
    readonly unfinished: Set<number> = new Set();
    lowest = 1;
    next = 1;
}

export class Lane {
    #numbers: Numbers | undefined;

    begin(): Write {
        if (!this.#numbers || this.#numbers.next - this.#numbers.lowest >= SESSION_WINDOW_MAX) {
            this.#numbers = new Numbers();
        }
        return new Write(this.#numbers);
    }
}
