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

    /** The time since the timeout started. */
    Duration elapsed() {
        return timeout.minusNanos(at - System.nanoTime());
    }

    /** This deadline moved by {@code extra}, or {@code limit} if that is sooner. */
    Deadline plus(Duration extra, Deadline limit) {
        if (extra.isZero()) {
            return this;
        }
        long later = at + extra.toNanos();
        return later - limit.at < 0 ? new Deadline(later, timeout.plus(extra)) : limit;
    }

    boolean isOver() {
        return remaining() == 0;
    }

    /** This, or so long from now if that is sooner. */
    Deadline within(Duration most) {
        return orEarlier(after(most));
    }

    /** This, or {@code other} if that is sooner. */
    Deadline orEarlier(Deadline other) {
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
