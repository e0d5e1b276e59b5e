package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.time.Duration;
import java.util.HashMap;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.stream.Collectors;

/**
 * Discovers the cluster id on first contact. Endpoints that belong to different clusters are rejected, because the
 * fastest response would otherwise decide where writes go. Confined to the client's event loop.
 */
final class Meeting {
    /** Once one endpoint has answered, the others get so long to say that they are of the same cluster. */
    private static final Duration GRACE = Duration.ofMillis(200);

    /** Between two rounds over endpoints that are slow; their circuits say when to connect again. */
    private static final Duration PAUSE = Duration.ofMillis(50);

    private final Core core;
    private final Map<String, String> clusters = new HashMap<>();
    private final Troubles troubles = new Troubles();
    private final CompletableFuture<Boolean> heard = new CompletableFuture<>();
    private int unheard;

    private Meeting(Core core) {
        this.core = core;
        this.unheard = core.settings.endpoints().size();
    }

    /** Of connecting. Any node's answer will do: a cluster that is still starting has no keyspace yet. */
    static CompletableFuture<Boolean> reach(Job job, RouteCache scope, Deadline deadline) {
        return Futures.recover(scope.core.pool.awaitToken(job, deadline), Miss.class, miss -> {
                    throw KvException.of("UNAUTHENTICATED", Outcome.NOT_APPLIED, miss.why());
                })
                .thenCompose(loaded -> awaitAnswer(job, scope, deadline));
    }

    private static CompletableFuture<Boolean> awaitAnswer(Job job, RouteCache scope, Deadline deadline) {
        return job.repeat(() -> Futures.recover(
                scope.refresh(job, deadline).thenApply(routes -> Optional.of(true)), Miss.class, miss -> {
                    // What is slow may be this process, so only a refusal by all is told before the time is up.
                    if (miss instanceof Silence && !allRefuse(scope.core) && deadline.remaining() > PAUSE.toNanos()) {
                        return job.sleep(PAUSE.toNanos());
                    }
                    if (miss instanceof Silence || miss.is("CLUSTER_MISMATCH") || miss.is("INVALID_REQUEST")) {
                        // A node that speaks otherwise only closes the connection.
                        String how = miss instanceof Silence
                                ? (scope.core.settings.tls() == null ? " (without TLS)" : " (over TLS)")
                                : "";
                        throw KvException.of(miss.reason(), Outcome.NOT_APPLIED, miss.why() + how);
                    }
                    return completedFuture(Optional.of(true));
                }));
    }

    private static boolean allRefuse(Core core) {
        return core.settings.endpoints().stream().allMatch(address -> core.pool.get(address).refuses);
    }

    /** Asks all endpoints at once, unless the cluster is known. */
    static CompletableFuture<Boolean> meet(Job job, RouteCache scope, Deadline deadline) {
        Core core = scope.core;
        if (!core.cluster.isEmpty() || core.settings.endpoints().size() < 2) {
            return completedFuture(true);
        }
        Meeting meeting = new Meeting(core);
        for (String address : core.settings.endpoints()) {
            Node node = core.pool.get(address);
            Futures.then(
                    scope.list(job, node, deadline),
                    answer -> meeting.answered(node, answer.getClusterId()),
                    error -> meeting.failed(node, error));
        }
        return job.own(meeting.heard).thenApply(all -> meeting.conclude());
    }

    private void answered(Node node, String cluster) {
        if (clusters.isEmpty()) {
            core.answered(node);
            core.jobs.loop.schedule(GRACE.toNanos(), () -> heard.complete(true));
        }
        clusters.put(node.address, cluster);
        count();
    }

    private void failed(Node node, Throwable error) {
        if (error instanceof Refusal) {
            // It is there, and the fetch will hear what it has to say.
            answered(node, "");
        } else if (error instanceof Silence silence) {
            troubles.note(node.address, silence);
            count();
        } else {
            heard.completeExceptionally(error);
        }
    }

    private void count() {
        if (--unheard == 0) {
            heard.complete(true);
        }
    }

    private boolean conclude() {
        if (clusters.isEmpty()) {
            throw troubles.cause();
        }
        clusters.values().removeIf(String::isEmpty);
        if (Set.copyOf(clusters.values()).size() > 1) {
            String which = core.settings.endpoints().stream()
                    .filter(clusters::containsKey)
                    .map(address -> address + " belongs to cluster " + clusters.get(address))
                    .collect(Collectors.joining(", "));
            throw Refusal.foreseen(
                    "INVALID_REQUEST",
                    "invalid request: endpoints: " + which
                            + ": use the endpoints of one cluster, or set the cluster id");
        }
        clusters.values().forEach(core::checkCluster);
        return true;
    }

    /** No endpoint said anything before the time was up. */
    static Miss nobody(Core core) {
        Troubles troubles = new Troubles();
        core.settings
                .endpoints()
                .forEach(
                        address -> troubles.note(address, core.pool.get(address).silence()));
        return troubles.cause();
    }
}
