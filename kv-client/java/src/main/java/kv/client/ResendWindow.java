package kv.client;

import java.time.Duration;
import java.time.InstantSource;

/**
 * Limits how long a write that may have been applied is sent again under one sequence number.
 *
 * <p>A shard may forget a session two minutes after its last use, and would then apply the write again. The window
 * takes one of these minutes. The other is for the last attempt, on which a node works for at most a minute.
 */
final class ResendWindow {
    static final Duration RESEND_TIMEOUT = Duration.ofMinutes(1);

    /** Counts too, because {@link System#nanoTime} stops while the machine is suspended. */
    private final InstantSource wallClock;

    private final Deadline end = Deadline.after(RESEND_TIMEOUT);
    private final long wallEndMs;

    /** Starts a window, just before an attempt is sent. It applies only if that attempt's outcome is unknown. */
    ResendWindow(InstantSource wallClock) {
        this.wallClock = wallClock;
        this.wallEndMs = wallClock.millis() + RESEND_TIMEOUT.toMillis();
    }

    /** Returns the end of the window, by the clock that has advanced more. */
    Deadline end() {
        Deadline byWallClock = Deadline.after(Duration.ofMillis(wallEndMs - wallClock.millis()));
        return new Deadline(end.orEarlier(byWallClock).at(), RESEND_TIMEOUT);
    }
}
