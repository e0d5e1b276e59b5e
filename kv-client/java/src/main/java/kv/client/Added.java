package kv.client;

import java.util.List;

/**
 * The result of a batch with the new values of its counters.
 *
 * @param values the counter's value after each add, in order; empty if a condition failed
 */
public record Added(WriteResult result, List<Long> values) {
    public Added {
        values = List.copyOf(values);
    }
}
