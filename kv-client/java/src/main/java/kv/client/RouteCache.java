package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import java.time.Duration;
import java.util.ArrayList;
import java.util.Iterator;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.BooleanSupplier;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/**
 * Caches the routing table of one keyspace, which is fetched on demand and corrected by route hints. Concurrent callers
 * share one fetch. Confined to the client's event loop.
 */
final class RouteCache {
    static final String DEFAULT = "default";

    /** Most time that one node gets before the next is asked. It grows after a slow, failed fetch. */
    private static final Duration NODE_TIMEOUT = Duration.ofSeconds(1);

    /** Most time for one fetch over all nodes, in node timeouts; callers with a later deadline begin another. */
    private static final int NODE_TIMEOUTS_PER_FETCH = 3;

    /** The pause between two lookups of the successors of a silent leader. */
    private static final Duration LOOKUP_INTERVAL = Duration.ofMillis(40);

    /** Later attempts never leave a silent leader early, so that a replica with a wrong view cannot starve them. */
    private static final int CHECKED_ATTEMPTS_MAX = 2;

    final Core core;
    final String name;

    /** As requests name it: the common one needs no name. */
    final String wireName;

    @Nullable
    Routes known;

    private @Nullable CompletableFuture<Routes> fetch;
    private Duration nodeTimeout = NODE_TIMEOUT;
    private Deadline nextLookup = Deadline.after(Duration.ZERO);

    RouteCache(Core core, String name) {
        this.core = core;
        this.name = name;
        this.wireName = name.equals(DEFAULT) ? "" : name;
    }

    /** What is known, or else fetched once. Fails with a {@link Miss}. */
    CompletableFuture<Routes> get(Job job, Deadline deadline) {
        return known == null ? refresh(job, deadline) : completedFuture(known);
    }

    /** The same, tried until the time is up. Fails with a {@link KvException}. */
    CompletableFuture<Routes> await(Job job, Deadline deadline) {
        AtomicInteger attempts = new AtomicInteger();
        return job.repeat(() -> Futures.recover(
                get(job, deadline.within(core.settings.attemptTimeout())).thenApply(Optional::of), Miss.class, miss -> {
                    var decision = Retry.decide(
                            miss, attempts.incrementAndGet(), Duration.ofNanos(deadline.remaining()), true);
                    return switch (decision.step()) {
                        case FAIL -> failedFuture(miss.told(Outcome.NOT_APPLIED));
                        case TOO_LATE ->
                            failedFuture(deadline.exceeded(attempts.get(), Outcome.NOT_APPLIED, miss.why()));
                        default -> job.sleep(Math.min(decision.drawPause(), deadline.remaining()));
                    };
                }));
    }

    /** Fetches again, or joins a fetch under way. */
    CompletableFuture<Routes> refresh(Job job, Deadline deadline) {
        return core.pool.awaitToken(job, deadline).thenCompose(loaded -> {
            if (fetch == null || fetch.isDone()) {
                fetch = core.jobs.shared(this::fetch);
            }
            return job.share(fetch, deadline, () -> Meeting.nobody(core));
        });
    }

    /** The check that ends an attempt early if {@code asked} is the shard's leader, falls silent and is replaced. */
    BooleanSupplier leaderCheck(Routes.Route route, long asked, int attempt) {
        boolean isChecked = attempt <= CHECKED_ATTEMPTS_MAX && asked != 0 && route.leader == asked;
        return () -> isChecked && hasSuccessor(route.range.start(), asked);
    }

    /** Whether the shard is known to have another leader. If not, asks another replica in the background. */
    private boolean hasSuccessor(Bytes position, long silent) {
        Routes.Route route = known == null ? null : known.at(position);
        if (route == null) {
            return false;
        }
        if (isSuccessor(route.leader, silent)) {
            return true;
        }
        List<Kv.RouteReplica> others = new ArrayList<>(route.replicas);
        others.removeIf(replica -> replica.getNodeId() == silent);
        if (!others.isEmpty() && nextLookup.isOver()) {
            Kv.RouteReplica other = others.get(ThreadLocalRandom.current().nextInt(others.size()));
            lookUp(core.pool.get(other.getAddress()), silent);
        }
        return false;
    }

    /** Asks a node for the successors of {@code silent}. Its view of other leaders may be older than ours. */
    private void lookUp(Node node, long silent) {
        Deadline deadline = Deadline.after(NODE_TIMEOUT);
        nextLookup = deadline;
        var lookup = core.jobs.shared(job -> list(job, node, deadline)).thenAccept(answer -> {
            for (Kv.ShardRoute listed : answer.getShardsList()) {
                Bytes start = KeyRange.of(listed.getStart(), listed.getEnd()).start();
                Routes.Route route = known == null ? null : known.at(start);
                if (route != null
                        && route.shard == listed.getShardId()
                        && isSuccessor(listed.getLeaderNodeId(), silent)
                        && !isSuccessor(route.leader, silent)) {
                    route.leader = listed.getLeaderNodeId();
                }
            }
        });
        Futures.whenEnded(lookup, () -> nextLookup = Deadline.after(LOOKUP_INTERVAL));
    }

    private static boolean isSuccessor(long leader, long silent) {
        return leader != 0 && leader != silent;
    }

    private CompletableFuture<Routes> fetch(Job job) {
        Deadline deadline = Deadline.after(nodeTimeout.multipliedBy(NODE_TIMEOUTS_PER_FETCH));
        return askNodes(job, deadline)
                .whenComplete((routes, error) -> nodeTimeout =
                        error == null ? NODE_TIMEOUT : Timeouts.nextSetup(nodeTimeout, deadline.elapsed()));
    }

    private CompletableFuture<Routes> askNodes(Job job, Deadline deadline) {
        return Meeting.meet(job, this, deadline).thenCompose(met -> {
            List<Node> nodes = core.nodes(known);
            Iterator<Node> rest = nodes.iterator();
            Troubles troubles = new Troubles();
            List<Miss> strangers = new ArrayList<>();
            return job.repeat(() -> {
                if (!rest.hasNext() || (deadline.isOver() && !troubles.tell().isEmpty())) {
                    // If all are of another cluster, this client was told the wrong one.
                    throw strangers.size() == nodes.size() ? strangers.getFirst() : troubles.cause();
                }
                Node node = rest.next();
                var routes = list(job, node, rest.hasNext() ? deadline.within(nodeTimeout) : deadline)
                        .thenApply(answer -> Optional.of(take(node, answer)));
                return Futures.recover(routes, Miss.class, miss -> {
                    if (miss.is("CLUSTER_MISMATCH")) {
                        strangers.add(miss);
                    }
                    troubles.note(node.address, node.withoutStrangers(miss));
                    return completedFuture(Optional.empty());
                });
            });
        });
    }

    CompletableFuture<Kv.ListRoutesResponse> list(Job job, Node node, Deadline deadline) {
        return node.unary(job, Rpc.LIST_ROUTES, listRequest(deadline), deadline);
    }

    Kv.ListRoutesRequest listRequest(Deadline deadline) {
        return Kv.ListRoutesRequest.newBuilder()
                .setHeader(Core.header(core.cluster, deadline).setKeyspace(name))
                .build();
    }

    private Routes take(Node node, Kv.ListRoutesResponse answer) {
        core.checkCluster(answer.getClusterId());
        known = new Routes(answer, known);
        core.lastRoutes = known;
        core.answered(node);
        return known;
    }
}
