package kv.client;

/**
 * The client-wide retry budget: a token bucket that successful requests refill. It keeps retries from amplifying an
 * overload.
 */
final class Budget {
    /** In thousandths of a retry, as the others: some hundred requests that wait for an election. */
    private static final int CAPACITY = 4_000_000;

    private static final int EARNED = 200;
    private static final int SPENT = 1000;

    private int tokens = CAPACITY;

    void earn() {
        tokens = Math.min(tokens + EARNED, CAPACITY);
    }

    /** Takes one retry; false if none is left. */
    boolean spend() {
        if (tokens < SPENT) {
            return false;
        }
        tokens -= SPENT;
        return true;
    }
}
