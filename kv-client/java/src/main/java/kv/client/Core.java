package kv.client;

import static java.util.Objects.requireNonNull;

import io.grpc.ManagedChannel;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Stream;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/**
 * The state that all views of one client share. Confined to the event loop, except for {@link #jobs}, {@link #scope}
 * and {@link #close}.
 */
final class Core {
    /** Most time that is kept for an answer on its way. */
    private static final long WAY_BACK = TimeUnit.MILLISECONDS.toNanos(50);

    private static final long TIMEOUT_MS_MAX = 60_000;

    /** So many keyspaces are found again with their routes. */
    private static final int SCOPES_KEPT_MAX = 1024;

    private static final Duration CLOSING = Duration.ofSeconds(5);

    final Settings settings;
    final Jobs jobs;
    final Pool pool;
    final Budget budget = new Budget();
    final WatchMemory watchMemory = new WatchMemory();

    /** Of writes over several shards. */
    final Session.Lane lane = new Session.Lane();

    /** Empty until a node has told it. */
    volatile String cluster;

    /** The highest timestamp that a node told: what is written from then on gets a later one, in whatever shard. */
    long seen;

    /** Of whatever keyspace was fetched last: they name nodes to one that has no routes yet. */
    @Nullable
    Routes lastRoutes;

    private final Map<String, RouteCache> scopes = new ConcurrentHashMap<>();
    private final AtomicBoolean isClosed = new AtomicBoolean();

    /** Which of the endpoints answered last. */
    private int answered;

    Core(Settings settings) {
        this.settings = settings;
        jobs = new Jobs(settings.executor(), settings.listeners());
        pool = new Pool(jobs.loop, settings);
        cluster = settings.clusterId();
    }

    RouteCache scope(String keyspace) {
        RouteCache known = scopes.get(requireNonNull(keyspace, "keyspace"));
        if (known != null) {
            return known;
        }
        return scopes.size() < SCOPES_KEPT_MAX
                ? scopes.computeIfAbsent(keyspace, name -> new RouteCache(this, name))
                : new RouteCache(this, keyspace);
    }

    /** Whom to ask for what any node knows: live nodes first, beginning with the one that answered last. */
    List<Node> nodes(@Nullable Routes known) {
        Routes routes = known == null ? lastRoutes : known;
        List<String> endpoints = new ArrayList<>(settings.endpoints());
        Collections.rotate(endpoints, -answered);
        List<Node> live = new ArrayList<>();
        List<Node> others = new ArrayList<>();
        Stream.concat(endpoints.stream(), routes == null ? Stream.empty() : routes.addresses())
                .distinct()
                .map(pool::get)
                .forEach(node -> (node.isAvailable() ? live : others).add(node));
        live.addAll(others);
        return live;
    }

    void answered(Node node) {
        int position = settings.endpoints().indexOf(node.address);
        if (position >= 0) {
            answered = position;
        }
    }

    void noteSeen(long timestamp) {
        seen = Math.max(seen, timestamp);
    }

    /** The first answer tells which cluster this client is of. */
    void checkCluster(String theirs) {
        if (cluster.isEmpty()) {
            cluster = theirs;
        } else if (!theirs.isEmpty() && !theirs.equals(cluster)) {
            throw Refusal.foreseen(
                    "CLUSTER_MISMATCH", "this is cluster " + theirs + ", the request is for cluster " + cluster);
        }
    }

    /** The node is told a little less time than there is, so that it says what it waited for before the client gives up. */
    static Kv.RequestHeader.Builder header(String cluster, Deadline deadline) {
        long left = deadline.remaining();
        long told = TimeUnit.NANOSECONDS.toMillis(left - Math.min(left / 10, WAY_BACK));
        return Kv.RequestHeader.newBuilder()
                .setClusterId(cluster)
                .setTimeoutMs((int) Math.max(1, Math.min(told, TIMEOUT_MS_MAX)))
                .setWrongNode(Kv.WrongNode.WRONG_NODE_REDIRECT);
    }

    /** Fails what is in flight and closes all connections. Waits for that, unless it is the loop that calls. */
    void close() {
        if (isClosed.getAndSet(true)) {
            return;
        }
        CompletableFuture<List<ManagedChannel>> closing = new CompletableFuture<>();
        boolean waits = !jobs.loop.isCurrent();
        jobs.loop.execute(() -> Futures.whenEnded(jobs.stopAfterReleases(), () -> {
            closing.complete(pool.close());
            if (!waits) {
                jobs.close();
            }
        }));
        if (waits) {
            awaitEnd(closing.join());
        }
    }

    /** The loop goes on until the channels have ended, since gRPC frees what their calls hold by its tasks. */
    private void awaitEnd(List<ManagedChannel> channels) {
        Deadline deadline = Deadline.after(CLOSING);
        try {
            for (ManagedChannel channel : channels) {
                channel.awaitTermination(deadline.remaining(), TimeUnit.NANOSECONDS);
            }
            jobs.close();
            jobs.loop.awaitEnd(deadline);
        } catch (InterruptedException interrupted) {
            jobs.close();
            Thread.currentThread().interrupt();
        }
    }
}
