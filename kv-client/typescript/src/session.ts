// Numbers for writes, so that one that is sent again is applied once.
//
// Each route has a lane of its own: a write that waits long for one shard does not make the others remember replies. A
// shard remembers only so many for one client id, so a lane whose window is full goes on under a new id.
//
// Invariants: a sequence is given once; the lowest unfinished sequence never passes a write that is still awaited.
//
// Not here: when a write is sent again (retry).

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
