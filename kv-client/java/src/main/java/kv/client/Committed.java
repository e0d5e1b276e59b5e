package kv.client;

import org.jspecify.annotations.Nullable;

/**
 * The result of a committed transaction.
 *
 * @param value the function's return value in the attempt that committed
 * @param version the version of the written keys, or 0 if nothing was written
 */
public record Committed<T extends @Nullable Object>(T value, long version) {}
