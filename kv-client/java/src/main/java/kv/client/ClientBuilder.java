package kv.client;

import static java.util.Objects.requireNonNull;

import java.time.Duration;
import java.time.InstantSource;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import org.jspecify.annotations.Nullable;

/** Configures a client. Obtain one from {@link KvClient#builder}. */
public final class ClientBuilder {
    private final List<String> endpoints;
    private final List<RequestListener> listeners = new ArrayList<>();
    private Duration timeout = Duration.ofSeconds(5);
    private Duration attemptTimeout = Duration.ofSeconds(2);
    private Duration connectTimeout = Duration.ofSeconds(1);
    private boolean compression;
    private String clusterId = "";
    private String keyspace = RouteCache.DEFAULT;
    private @Nullable Tls tls;
    private @Nullable Credentials credentials;
    private @Nullable Executor executor;
    private InstantSource wallClock = InstantSource.system();

    ClientBuilder(String... endpoints) {
        this.endpoints = Addresses.endpoints(Arrays.stream(endpoints)
                .map(endpoint -> requireNonNull(endpoint, "an endpoint is null"))
                .toList());
    }

    /** Sets the timeout of a call, including retries. The default of 5 s allows for several elections. */
    public ClientBuilder timeout(Duration timeout) {
        this.timeout = Durations.positive("timeout", timeout);
        return this;
    }

    /** Sets the timeout of one attempt, after which another node is tried. The default is 2 s. It grows for slow or large requests. */
    public ClientBuilder attemptTimeout(Duration timeout) {
        this.attemptTimeout = Durations.positive("attemptTimeout", timeout);
        return this;
    }

    /** Sets the timeout for connecting to a node and for logging in. The default is 1 s. It doubles after each timeout, up to 8 s. */
    public ClientBuilder connectTimeout(Duration timeout) {
        this.connectTimeout = Durations.positive("connectTimeout", timeout);
        return this;
    }

    /** Asks nodes to compress large responses with gzip. This trades CPU time for bandwidth. Off by default. */
    public ClientBuilder compression(boolean enabled) {
        this.compression = enabled;
        return this;
    }

    /** Rejects nodes of any other cluster. By default, the client adopts the cluster id of the first response. */
    public ClientBuilder clusterId(String id) {
        this.clusterId = requireNonNull(id, "id");
        return this;
    }

    /** Sets the keyspace of calls made directly on the client. The default is "default". */
    public ClientBuilder keyspace(String name) {
        this.keyspace = requireNonNull(name, "name");
        return this;
    }

    /** Enables TLS. Connections are plaintext by default. */
    public ClientBuilder tls(Tls tls) {
        this.tls = requireNonNull(tls, "tls");
        return this;
    }

    /** Sets the credentials for clusters that require authentication. */
    public ClientBuilder credentials(Credentials credentials) {
        this.credentials = requireNonNull(credentials, "credentials");
        return this;
    }

    /** Sets the executor that completes futures, instead of the client's pool. It must not be a direct executor. */
    public ClientBuilder executor(Executor executor) {
        this.executor = requireNonNull(executor, "executor");
        return this;
    }

    /** Adds a listener for metrics or tracing, such as an {@link OpenTelemetryListener}. */
    public ClientBuilder listener(RequestListener listener) {
        listeners.add(requireNonNull(listener, "listener"));
        return this;
    }

    /** Replaces the wall clock of the {@link ResendWindow}, for tests. */
    ClientBuilder wallClock(InstantSource clock) {
        this.wallClock = clock;
        return this;
    }

    /** Returns a client that connects on first use. */
    public KvClient build() {
        Core core = new Core(new Settings(
                endpoints,
                attemptTimeout,
                connectTimeout,
                compression,
                clusterId,
                tls,
                credentials,
                executor,
                new Listeners(List.copyOf(listeners)),
                wallClock));
        return new KvClient(new Requests(core.scope(keyspace), timeout));
    }

    /**
     * Returns a client once it has reached the cluster.
     *
     * @throws KvException.Unreachable if no endpoint responds
     */
    public KvClient connect() {
        KvClient client = build();
        try {
            client.requests.jobs().await(reach(client));
            return client;
        } catch (RuntimeException failed) {
            client.close();
            throw failed;
        }
    }

    /** The asynchronous form of {@link #connect}. */
    public CompletableFuture<AsyncKvClient> connectAsync() {
        KvClient client = build();
        CompletableFuture<AsyncKvClient> connected =
                client.requests.jobs().start(reach(client).map(reached -> client.async()));
        // On the loop, closing waits for nothing.
        Futures.then(connected, any -> {}, error -> client.requests.jobs().loop.execute(client::close));
        return connected;
    }

    /** Its time begins after the classes of messages and of gRPC are loaded, which takes long in a new process. */
    private Job.Work<Boolean> reach(KvClient client) {
        Duration most = timeout;
        return job -> {
            Pool.load();
            return Meeting.reach(job, client.requests.scope(), Deadline.after(most));
        };
    }
}
