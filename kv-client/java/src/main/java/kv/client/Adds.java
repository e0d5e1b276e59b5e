package kv.client;

/**
 * The {@code add} overloads that blocking and asynchronous transactions share.
 *
 * @param <T> the transaction
 */
public sealed interface Adds<T> permits Transaction, AsyncTransaction {
    /**
     * Adds to a counter at the commit, without reading it and without conflicting with other adds. If the sum is below
     * {@code min} or above {@code max}, the transaction fails with {@link KvException.OutOfBounds} and is not retried.
     * A missing key counts as 0, and only a new key gets the expiry.
     *
     * <p>A transaction has at most 64 adds. It cannot read a key after adding to it, or both add to a key and put or
     * delete it. Needs feature level 24.
     */
    T add(Bytes key, long delta, long min, long max, Expiry expiry);

    default T add(Bytes key, long delta, long min, long max) {
        return add(key, delta, min, max, Expiry.NEVER);
    }

    default T add(Bytes key, long delta) {
        return add(key, delta, Long.MIN_VALUE, Long.MAX_VALUE);
    }

    default T add(String key, long delta, long min, long max, Expiry expiry) {
        return add(Bytes.of(key), delta, min, max, expiry);
    }

    default T add(String key, long delta, long min, long max) {
        return add(Bytes.of(key), delta, min, max);
    }

    default T add(String key, long delta) {
        return add(Bytes.of(key), delta);
    }
}
