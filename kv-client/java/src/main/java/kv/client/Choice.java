package kv.client;

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.ThreadLocalRandom;
import java.util.stream.Stream;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/**
 * Chooses the node for each attempt of a request.
 *
 * <p>The shard's leader is preferred. If it has just failed, another replica is tried, because replicas learn of the
 * new leader first. A leader that was never reachable may be alive on another network, such as a container's, so the
 * request is then forwarded through a connected node.
 *
 * @param id the replica's node id, or 0 if the node only forwards the request
 * @param isOnly whether connecting may use all the remaining time
 */
record Choice(Node node, long id, boolean isOnly) {
    boolean forwards() {
        return id == 0;
    }

    /** Chooses for the attempts of one request. */
    static final class Chooser {
        private final RouteCache scope;

        /** Did not serve the last attempt. */
        private @Nullable Node avoid;

        /** Where the turn through the replicas begins; random, so that clients spread. */
        private int turn = ThreadLocalRandom.current().nextInt(1 << 16);

        Chooser(RouteCache scope) {
            this.scope = scope;
        }

        void next(@Nullable Node avoided) {
            avoid = avoided;
            turn++;
        }

        /** Empty if the route has no replica and nobody is connected. */
        Optional<Choice> choose(Routes.Route route, Operation.Kind kind) {
            Optional<Kv.RouteReplica> leader = kind == Operation.Kind.READ_ANYWHERE ? Optional.empty() : leader(route);
            return leader.filter(this::isFresh)
                    .flatMap(this::live)
                    .or(() -> leader.filter(replica -> node(replica).standing() == Node.Standing.BEYOND)
                            .flatMap(replica -> detour()))
                    .or(() -> other(route, leader));
        }

        private static Optional<Kv.RouteReplica> leader(Routes.Route route) {
            for (Kv.RouteReplica replica : route.replicas) {
                if (replica.getNodeId() == route.leader) {
                    return Optional.of(replica);
                }
            }
            return Optional.empty();
        }

        private Optional<Choice> other(Routes.Route route, Optional<Kv.RouteReplica> leader) {
            List<Kv.RouteReplica> others = new ArrayList<>(route.replicas);
            Collections.rotate(others, -turn);
            others.removeIf(replica -> !isFresh(replica));
            return firstLive(others.stream().filter(Kv.RouteReplica::getVoter))
                    .or(() -> firstLive(others.stream()))
                    .or(this::detour)
                    .or(() -> leader.filter(this::isFresh)
                            .or(() -> others.stream().findFirst())
                            .or(() -> route.replicas.stream().findFirst())
                            .map(replica -> direct(replica, true)));
        }

        private Optional<Choice> firstLive(Stream<Kv.RouteReplica> replicas) {
            return replicas.flatMap(replica -> live(replica).stream()).findFirst();
        }

        private Optional<Choice> live(Kv.RouteReplica replica) {
            return switch (node(replica).standing()) {
                case UP -> Optional.of(direct(replica, true));
                case UNTRIED -> Optional.of(direct(replica, detour().isEmpty()));
                case FAILED, BEYOND -> Optional.empty();
            };
        }

        /** A connected node that sends on what it does not serve. */
        private Optional<Choice> detour() {
            return scope.core.nodes(scope.known).stream()
                    .filter(node -> node.standing() == Node.Standing.UP && !node.equals(avoid))
                    .findFirst()
                    .map(node -> new Choice(node, 0, true));
        }

        private Choice direct(Kv.RouteReplica replica, boolean isOnly) {
            return new Choice(node(replica), replica.getNodeId(), isOnly);
        }

        private boolean isFresh(Kv.RouteReplica replica) {
            return avoid == null || !avoid.address.equals(replica.getAddress());
        }

        private Node node(Kv.RouteReplica replica) {
            return scope.core.pool.get(replica.getAddress());
        }
    }
}
