package kv.client;

/**
 * The {@code put} overloads that keyspaces, batches and transactions share.
 *
 * @param <R> the result of a write
 */
public interface Puts<R> {
    /** Writes a key with an expiry. */
    R put(Bytes key, Bytes value, Expiry expiry);

    default R put(String key, Bytes value, Expiry expiry) {
        return put(Bytes.of(key), value, expiry);
    }

    default R put(String key, String value, Expiry expiry) {
        return put(Bytes.of(key), Bytes.of(value), expiry);
    }

    /** Writes a key that exists until it is deleted. */
    default R put(Bytes key, Bytes value) {
        return put(key, value, Expiry.NEVER);
    }

    default R put(String key, Bytes value) {
        return put(key, value, Expiry.NEVER);
    }

    default R put(String key, String value) {
        return put(key, value, Expiry.NEVER);
    }
}
