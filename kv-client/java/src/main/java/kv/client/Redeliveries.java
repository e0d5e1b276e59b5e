package kv.client;

import java.time.Duration;
import java.util.HashMap;
import java.util.Map;

/**
 * Counts the deliveries that one member's application has released without acknowledgement. Does no I/O. Confined to
 * the client's event loop.
 */
final class Redeliveries {
    private static final Duration FIRST_BACKOFF = Duration.ofMillis(100);
    private static final Duration LONGEST_BACKOFF = Duration.ofSeconds(10);

    /** More doublings than the longest backoff needs, and too few to overflow. */
    private static final int DOUBLINGS_MAX = 16;

    private record Released(Position stored, int attempt) {}

    private final Map<Integer, Released> partitions = new HashMap<>();

    /** Returns the number of the partition's next delivery from this stored position. */
    int attempt(int partition, Position stored) {
        Released last = partitions.get(partition);
        return last != null && last.stored.equals(stored) ? last.attempt + 1 : 1;
    }

    void released(int partition, Position stored) {
        partitions.put(partition, new Released(stored, attempt(partition, stored)));
    }

    /** Returns the pause after the release of this attempt. */
    static Duration backoff(int attempt) {
        Duration doubled = FIRST_BACKOFF.multipliedBy(1L << Math.min(attempt - 1, DOUBLINGS_MAX));
        return doubled.compareTo(LONGEST_BACKOFF) < 0 ? doubled : LONGEST_BACKOFF;
    }
}
