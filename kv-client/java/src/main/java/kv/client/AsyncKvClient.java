package kv.client;

import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/** A connection to a cluster whose calls give futures, and its default keyspace. See {@link KvClient}. */
public final class AsyncKvClient extends AsyncKeyspace implements AutoCloseable {
    AsyncKvClient(Requests requests) {
        super(requests);
    }

    /** Connects with default options; {@link KvClient#builder} has others. */
    public static CompletableFuture<AsyncKvClient> connect(String... endpoints) {
        return KvClient.builder(endpoints).connectAsync();
    }

    /** Empty until a node has told it. */
    public Optional<String> clusterId() {
        return blocking().clusterId();
    }

    /** The same client with calls that block. Closing either closes both. */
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
