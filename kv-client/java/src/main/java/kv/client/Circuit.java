package kv.client;

import java.util.concurrent.TimeUnit;

/**
 * A circuit breaker for one node. A failure opens the circuit, and requests to the node then fail fast. After a
 * backoff, one probe is allowed: its success closes the circuit, and its failure doubles the backoff. Times are in
 * nanoseconds.
 */
final class Circuit {
    /** A node that restarts listens again within tens of milliseconds. */
    private static final long WAIT_MIN = TimeUnit.MILLISECONDS.toNanos(20);

    /** A node that came back is noticed within a second. */
    private static final long WAIT_MAX = TimeUnit.SECONDS.toNanos(1);

    enum Admission {
        GO,
        /** Connect in the background, and report how it went. */
        PROBE,
        REFUSED
    }

    /** 0 while it is closed. */
    private long wait;

    private long until;
    private boolean isProbing;

    Admission admit(long now) {
        if (!isOpen()) {
            return Admission.GO;
        }
        if (isProbing || now - until < 0) {
            return Admission.REFUSED;
        }
        isProbing = true;
        return Admission.PROBE;
    }

    boolean isOpen() {
        return wait != 0;
    }

    void succeeded() {
        wait = 0;
        isProbing = false;
    }

    /** {@code jitter}, from 0 to 1, spreads the probes of many clients over half of the pause. */
    void failed(long now, double jitter) {
        wait = isOpen() ? Math.min(wait * 2, WAIT_MAX) : WAIT_MIN;
        until = now + (long) (wait * (0.5 + jitter / 2));
        isProbing = false;
    }
}
