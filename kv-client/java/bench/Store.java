package kv.bench;

import java.util.concurrent.CompletableFuture;

/** The asynchronous operations that the benchmark needs from a client. */
interface Store extends AutoCloseable {
    CompletableFuture<?> put(byte[] key, byte[] value);

    /** Linearizable. */
    CompletableFuture<?> get(byte[] key);

    @Override
    void close();
}
