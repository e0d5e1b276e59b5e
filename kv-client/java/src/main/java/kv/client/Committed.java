package kv.client;

import org.jspecify.annotations.Nullable;

/**
 * What came of a transaction.
 *
 * @param value what its function returned in the run that was committed
 * @param version of every key it wrote; 0 if it wrote none
 */
public record Committed<T extends @Nullable Object>(T value, long version) {}
