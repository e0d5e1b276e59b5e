package kv.client;

import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/** An asynchronous client for a cluster, which also acts as its default keyspace. See {@link KvClient}. */
public final class AsyncKvClient extends AsyncKeyspace implements AutoCloseable {
    AsyncKvClient(Requests requests) {
        super(requests);
    }

    /** Connects with default options. Use {@link KvClient#builder} to change them. */
    public static CompletableFuture<AsyncKvClient> connect(String... endpoints) {
        return KvClient.builder(endpoints).connectAsync();
    }

    /** Returns the cluster's id, or empty if it is not known yet. */
    public Optional<String> clusterId() {
        return blocking().clusterId();
    }

    /** Returns a blocking view of this client. Closing either closes both. */
    @Override
    public KvClient blocking() {
        return new KvClient(requests);
    }

    /** See {@link KvClient#close}. */
    @Override
    public void close() {
        blocking().close();
    }
}
