package kv.client;

import java.time.Duration;

/**
 * Decides how the timeouts of attempts grow. Does no I/O.
 *
 * <p>These timeouts can be generous, because keepalive pings find a dead node sooner.
 */
final class Timeouts {
    private static final Duration GROWN_MAX = Duration.ofSeconds(30);

    /** A long attempt to reach a dead host delays the discovery that the host is back. */
    private static final Duration GROWN_SETUP_MAX = Duration.ofSeconds(8);

    private static final int BYTES_PER_EXTRA_SECOND = 256 << 10;

    /** After this long without a response on a stream, its calls check whether their shards have other leaders. */
    static final long SILENCE_TIMEOUT_MS = 700;

    /** The shortest interval between two such checks. */
    private static final long SILENCE_CHECK_INTERVAL_MS = 25;

    /** Shards replace a silent leader within this time. A node that still leads afterwards is probably just slow. */
    private static final long ELECTION_MS = 1000;

    private Timeouts() {}

    /**
     * Returns the timeout of the next attempt after one that failed after {@code elapsed}. The error does not matter: a
     * node that is running out of time gives up early, with errors such as YIELDED or OVERLOADED.
     */
    static Duration next(Duration timeout, Duration elapsed) {
        return grown(timeout, elapsed, GROWN_MAX);
    }

    /** Like {@link #next}, for an attempt to connect or to list routes. */
    static Duration nextSetup(Duration timeout, Duration elapsed) {
        return grown(timeout, elapsed, GROWN_SETUP_MAX);
    }

    /** Returns the additional time for an attempt whose request has this size. */
    static Duration sizeAllowance(int bytes) {
        return Duration.ofSeconds(bytes / BYTES_PER_EXTRA_SECOND);
    }

    /** Returns the time until the next check of a stream that has owed a response for {@code silenceMs}. */
    static Duration silenceCheckDelay(long silenceMs) {
        long delayMs = Math.max(SILENCE_TIMEOUT_MS - silenceMs, (silenceMs - ELECTION_MS) / 2);
        return Duration.ofMillis(Math.min(Math.max(delayMs, SILENCE_CHECK_INTERVAL_MS), SILENCE_TIMEOUT_MS));
    }

    private static Duration grown(Duration timeout, Duration elapsed, Duration most) {
        if (elapsed.compareTo(timeout.dividedBy(2)) < 0 || timeout.compareTo(most) >= 0) {
            return timeout;
        }
        Duration doubled = timeout.multipliedBy(2);
        return doubled.compareTo(most) < 0 ? doubled : most;
    }
}
