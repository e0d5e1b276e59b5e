// A circuit breaker for one node.
//
// A failure opens the circuit, and requests to the node then fail fast. After a backoff, one probe is allowed: its
// success closes the circuit, and its failure doubles the backoff.
//
// Not here: which errors count as failures (pool).

/** A node that restarts listens again within tens of milliseconds. */
const WAIT_MIN_MS = 20;

/** A node that came back is noticed within a second. */
const WAIT_MAX_MS = 1000;

/** Connect and wait for it; connect in the background; or do not connect. */
export type Admission = "go" | "probe" | "refused";

export class Circuit {
    /** 0 while it is closed. */
    #waitMs = 0;
    #probeAt = 0;

    get isOpen(): boolean {
        return this.#waitMs > 0;
    }

    /** Whoever is told `probe` has to report how it went. */
    admit(now: number): Admission {
        if (!this.isOpen) {
            return "go";
        }
        if (now < this.#probeAt) {
            return "refused";
        }
        this.#probeAt = Number.POSITIVE_INFINITY;
        return "probe";
    }

    succeeded(): void {
        this.#waitMs = 0;
    }

    /** `jitter`, from 0 to 1, spreads the probes of many clients over half of the wait. */
    failed(now: number, jitter: number): void {
        this.#waitMs = this.isOpen ? Math.min(this.#waitMs * 2, WAIT_MAX_MS) : WAIT_MIN_MS;
        this.#probeAt = now + this.#waitMs * (0.5 + jitter / 2);
    }
}
