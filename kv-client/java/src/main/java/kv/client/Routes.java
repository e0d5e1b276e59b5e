package kv.client;

import io.grpc.Status;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.NavigableMap;
import java.util.TreeMap;
import java.util.stream.Stream;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/**
 * The routing table of a keyspace: each shard's range, epoch, leader and addresses. Confined to the client's event
 * loop.
 *
 * <p>Invariants: routes are sorted and disjoint; a route is never replaced by one with a lower epoch.
 */
final class Routes {
    /** Where one shard is served. */
    static final class Route {
        final long shard;
        final long epoch;
        final KeyRange range;
        final List<Kv.RouteReplica> replicas;
        final Session.Lane lane;

        /** 0 if it is not known. */
        long leader;

        private Route(Kv.ShardRoute told, @Nullable Route before) {
            shard = told.getShardId();
            epoch = told.getEpoch();
            range = KeyRange.of(told.getStart(), told.getEnd());
            replicas = told.getReplicasList();
            lane = before == null ? new Session.Lane() : before.lane;
            leader = told.getLeaderNodeId();
        }
    }

    final Keys keys;
    final KeyspaceIdentity identity;
    private final NavigableMap<Bytes, Route> byStart = new TreeMap<>();
    private final Map<Long, Route> byShard = new HashMap<>();

    /** From an answer. Lanes go on, and so do the routes before where the answering node's catalog is the older one. */
    Routes(Kv.ListRoutesResponse answer, @Nullable Routes before) {
        keys = new Keys(answer.getKeyspaceId(), answer.getHashed());
        identity = KeyspaceIdentity.of(answer);
        Map<Long, Route> known = before == null ? Map.of() : before.byShard;
        for (Kv.ShardRoute told : answer.getShardsList()) {
            Route own = known.get(told.getShardId());
            if (own != null && own.epoch > told.getEpoch()) {
                add(own);
            }
        }
        boolean isBehind = !byShard.isEmpty();
        for (Kv.ShardRoute told : answer.getShardsList()) {
            if (!add(new Route(told, known.get(told.getShardId()))) && !isBehind) {
                throw Refusal.foreign(
                        Status.Code.DATA_LOSS,
                        "the routes of keyspace \"" + answer.getKeyspace() + "\" have empty or overlapping ranges");
            }
        }
        if (isBehind) {
            known.values().forEach(this::add);
        }
    }

    /** Unless its place is taken. */
    private boolean add(Route route) {
        if (route.range.isEmpty() || byShard.containsKey(route.shard) || overlapping(route.range) != null) {
            return false;
        }
        byStart.put(route.range.start(), route);
        byShard.put(route.shard, route);
        return true;
    }

    private void remove(Route route) {
        byStart.remove(route.range.start());
        byShard.remove(route.shard);
    }

    private @Nullable Route overlapping(KeyRange range) {
        var last = range.end().isEmpty() ? byStart.lastEntry() : byStart.lowerEntry(range.end());
        return last != null && last.getValue().range.overlaps(range) ? last.getValue() : null;
    }

    /** The shard of a user's key; null in a hole. */
    @Nullable
    Route of(Bytes key) {
        return at(keys.encode(key));
    }

    /** The shard of an encoded key. */
    @Nullable
    Route at(Bytes encoded) {
        var before = byStart.floorEntry(encoded);
        return before != null && before.getValue().range.endsAfter(encoded) ? before.getValue() : null;
    }

    /** Adds the routes that a node sent. Older routes that overlap them go, and a lookup in the gap fetches all. */
    void merge(Kv.RouteHint hint) {
        if (hint.hasShard()) {
            merge(hint.getShard());
        }
        hint.getCurrentList().forEach(this::merge);
    }

    private void merge(Kv.ShardRoute told) {
        Route known = byShard.get(told.getShardId());
        Route route = new Route(told, known);
        if (told.getKeyspaceId() != keys.keyspace() || route.range.isEmpty()) {
            return;
        }
        if (known != null && known.epoch > route.epoch) {
            return;
        }
        // A node's address can change within an epoch.
        if (known != null && known.epoch == route.epoch && known.replicas.equals(route.replicas)) {
            known.leader = route.leader;
            return;
        }
        if (known != null) {
            remove(known);
        }
        for (Route old = overlapping(route.range); old != null; old = overlapping(route.range)) {
            remove(old);
        }
        add(route);
    }

    Stream<String> addresses() {
        return byStart.values().stream()
                .flatMap(route -> route.replicas.stream())
                .map(Kv.RouteReplica::getAddress);
    }
}
