// How many retries the whole client may spend: a bucket that successes fill.
//
// It covers an election. When most requests fail for long it runs dry, and retries go on at a slower pace (retry), so
// that clients never multiply an overload.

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
