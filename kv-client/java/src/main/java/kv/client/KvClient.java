package kv.client;

import java.util.Optional;

/**
 * A connection to a cluster whose calls block, and its default keyspace. One is enough for a program: all threads share it.
 *
 * <pre>{@code
 * try (KvClient kv = KvClient.connect("10.0.0.1:7001")) {
 *     kv.put("greeting", "hello");
 * }
 * }</pre>
 */
public final class KvClient extends Keyspace implements AutoCloseable {
    KvClient(Requests requests) {
        super(requests);
    }

    /** Connects with default options. Any {@code host:port} that answers is enough; the others are learned from it. */
    public static KvClient connect(String... endpoints) {
        return builder(endpoints).connect();
    }

    /** Begins with default options. */
    public static ClientBuilder builder(String... endpoints) {
        return new ClientBuilder(endpoints);
    }

    /** Empty until a node has told it. */
    public Optional<String> clusterId() {
        return Optional.of(requests.scope().core.cluster).filter(id -> !id.isEmpty());
    }

    /** The same client with futures. Closing either closes both. */
    @Override
    public AsyncKvClient async() {
        return new AsyncKvClient(requests);
    }

    /** Fails what is in flight, closes all connections and waits for that. Leases and locks that are left expire. */
    @Override
    public void close() {
        requests.scope().core.close();
    }
}
