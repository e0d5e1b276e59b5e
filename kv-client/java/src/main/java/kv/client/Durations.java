package kv.client;

import static java.util.Objects.requireNonNull;

import java.time.Duration;

/** Validates duration arguments, and formats durations for error messages. */
final class Durations {
    /** Who asks for more means for ever, and nanoseconds would overflow. */
    private static final Duration LONGEST = Duration.ofDays(100 * 366);

    private Durations() {}

    static Duration positive(String field, Duration duration) {
        if (requireNonNull(duration, field).isNegative() || duration.isZero()) {
            throw KvException.invalid(field, "must be positive, is " + words(duration));
        }
        return bounded(duration);
    }

    static Duration bounded(Duration duration) {
        return duration.compareTo(LONGEST) > 0 ? LONGEST : duration;
    }

    /** What is shorter than a millisecond is one. */
    static long millis(String field, Duration duration) {
        return Math.max(1, positive(field, duration).toMillis());
    }

    static String words(Duration duration) {
        return duration.toNanosPart() == 0 ? duration.toSeconds() + " s" : duration.toMillis() + " ms";
    }
}
