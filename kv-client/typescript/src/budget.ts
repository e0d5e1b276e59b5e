// The client-wide retry budget: a token bucket that successful requests refill.
//
// The budget covers the retries of a leader election. Under sustained failures it runs out and retries slow down, so
// that clients do not amplify an overload.

/** Amounts are thousandths of a retry. */
const RETRY = 1000;
const EARNED = 200;

/** Some hundred requests that wait for an election of a second or two. */
const CAPACITY = 4000 * RETRY;

export class Budget {
    #held = CAPACITY;

    earn(): void {
        this.#held = Math.min(this.#held + EARNED, CAPACITY);
    }

    /** Takes one retry; false if there is none left. */
    spend(): boolean {
        if (this.#held < RETRY) {
            return false;
        }
        this.#held -= RETRY;
        return true;
    }
}
