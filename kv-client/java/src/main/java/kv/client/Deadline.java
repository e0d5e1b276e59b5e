package kv.client;

import java.time.Duration;

/**
 * The deadline of a call.
 *
 * @param at the expiry time, by {@link System#nanoTime}
 * @param timeout the original timeout
 */
record Deadline(long at, Duration timeout) {
    static Deadline after(Duration timeout) {
        return new Deadline(System.nanoTime() + timeout.toNanos(), timeout);
    }

    /** Nanoseconds. */
    long remaining() {
        return Math.max(0, at - System.nanoTime());
    }

    boolean isOver() {
        return remaining() == 0;
    }

    /** This, or so long from now if that is sooner. */
    Deadline within(Duration most) {
        Deadline other = after(most);
        return other.at - at < 0 ? other : this;
    }

    KvException exceeded(int attempts, Outcome outcome, String why) {
        String tries = attempts + (attempts == 1 ? " attempt" : " attempts");
        return KvException.of(
                "DEADLINE_EXCEEDED",
                outcome,
                "timed out after " + Durations.words(timeout) + ", in " + tries + ": " + why);
    }
}
