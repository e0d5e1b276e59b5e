package kv.client;

import java.util.Optional;

/**
 * A blocking client for a cluster, which also acts as its default keyspace. Share one instance among all threads.
 *
 * <pre>{@code
 * try (KvClient kv = KvClient.connect("10.0.0.1:7001")) {
 *     kv.put("greeting", "hello");
 * }
 * }</pre>
 */
public final class KvClient extends Keyspace implements AutoCloseable {
    /** The version of this client library. */
    public static final String VERSION = "0.1.2";

    KvClient(Requests requests) {
        super(requests);
    }

    /** Connects with default options. One reachable {@code host:port} is enough to discover the other nodes. */
    public static KvClient connect(String... endpoints) {
        return builder(endpoints).connect();
    }

    /** Returns a builder with default options. */
    public static ClientBuilder builder(String... endpoints) {
        return new ClientBuilder(endpoints);
    }

    /** Returns the cluster's id, or empty if it is not known yet. */
    public Optional<String> clusterId() {
        return Optional.of(requests.scope().core.cluster).filter(id -> !id.isEmpty());
    }

    /** Returns an asynchronous view of this client. Closing either closes both. */
    @Override
    public AsyncKvClient async() {
        return new AsyncKvClient(requests);
    }

    /**
     * Closes all connections and waits for them to end. Pending calls fail. Leases and locks that are still held are
     * left to expire.
     */
    @Override
    public void close() {
        requests.scope().core.close();
    }
}
