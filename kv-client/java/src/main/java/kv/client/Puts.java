package kv.client;

/**
 * The ways to write a key, which keyspaces, batches and transactions have in common.
 *
 * @param <R> what a write gives
 */
public interface Puts<R> {
    /** Writes a key that ceases to exist by itself. */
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
