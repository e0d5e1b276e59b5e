package kv.bench;

import java.util.concurrent.CompletableFuture;

/** A client under load, through its futures. */
interface Store extends AutoCloseable {
    CompletableFuture<?> put(byte[] key, byte[] value);

    /** Linearizable. */
    CompletableFuture<?> get(byte[] key);

    @Override
    void close();
}
