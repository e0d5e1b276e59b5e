package kv.client;

import static java.util.Objects.requireNonNull;

import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import org.jspecify.annotations.Nullable;

/** How to connect; {@link KvClient#builder} makes one. */
public final class ClientBuilder {
    private final List<String> endpoints;
    private Duration timeout = Duration.ofSeconds(5);
    private Duration attemptTimeout = Duration.ofSeconds(2);
    private Duration connectTimeout = Duration.ofSeconds(1);
    private String clusterId = "";
    private String keyspace = RouteCache.DEFAULT;
    private @Nullable Tls tls;
    private @Nullable Credentials credentials;
    private @Nullable Executor executor;

    ClientBuilder(String... endpoints) {
        this.endpoints = Addresses.endpoints(Arrays.stream(endpoints)
                .map(endpoint -> requireNonNull(endpoint, "an endpoint is null"))
                .toList());
    }

    /** Time that a call gets, retries included. Default 5 s, in which several elections fit. */
    public ClientBuilder timeout(Duration timeout) {
        this.timeout = Durations.positive("timeout", timeout);
        return this;
    }

    /** Time that one attempt gets before another node is asked. Default 2 s. */
    public ClientBuilder attemptTimeout(Duration timeout) {
        this.attemptTimeout = Durations.positive("attemptTimeout", timeout);
        return this;
    }

    /** Time that a node gets to accept a connection, and a login. Default 1 s. */
    public ClientBuilder connectTimeout(Duration timeout) {
        this.connectTimeout = Durations.positive("connectTimeout", timeout);
        return this;
    }

    /** Refuses any other cluster. Without it the first answer tells which cluster the client is of. */
    public ClientBuilder clusterId(String id) {
        this.clusterId = requireNonNull(id, "id");
        return this;
    }

    /** The keyspace of calls on the client itself; "default" unless set. */
    public ClientBuilder keyspace(String name) {
        this.keyspace = requireNonNull(name, "name");
        return this;
    }

    /** How connections are secured; without it they are not. */
    public ClientBuilder tls(Tls tls) {
        this.tls = requireNonNull(tls, "tls");
        return this;
    }

    /** Who the client is, to clusters that ask. */
    public ClientBuilder credentials(Credentials credentials) {
        this.credentials = requireNonNull(credentials, "credentials");
        return this;
    }

    /** Where futures are completed, in the place of a pool of the client's own. It must have threads of its own. */
    public ClientBuilder executor(Executor executor) {
        this.executor = requireNonNull(executor, "executor");
        return this;
    }

    /** A client that connects when it is first used. */
    public KvClient build() {
        Core core = new Core(
                new Settings(endpoints, attemptTimeout, connectTimeout, clusterId, tls, credentials, executor));
        return new KvClient(new Requests(core.scope(keyspace), timeout));
    }

    /**
     * A client that has reached the cluster.
     *
     * @throws KvException.Unreachable if no endpoint answers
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

    /** The same, without blocking. */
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
