package kv.client;

import java.util.List;
import java.util.function.Function;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/**
 * A request to execute: its target keys, its kind and its deadline.
 *
 * @param keys not empty
 * @param bound the only keyspace that may serve the request; without one, the request follows the name
 * @param message builds the message of one attempt around its header
 */
record Operation(
        Target target,
        List<Bytes> keys,
        Kind kind,
        Deadline deadline,
        @Nullable KeyspaceIdentity bound,
        Function<Kv.RequestHeader.Builder, Kv.PipelineCall.Builder> message) {
    enum Target {
        /** Users' keys that must lie in one shard. */
        ONE_SHARD,
        /** Users' keys of any shards: the leader of the first one's is asked. */
        SPREAD,
        /** The node visits the shards itself. The user's key only chooses the node. */
        ALL_SHARDS,
        /** An encoded key. */
        POSITION
    }

    enum Kind {
        WRITE,
        /** Of what only the leader knows. */
        READ,
        READ_ANYWHERE
    }

    /** Returns the call's name in the protocol. */
    String name() {
        int field =
                message.apply(Kv.RequestHeader.newBuilder()).getRequestCase().getNumber();
        return Kv.PipelineCall.getDescriptor().findFieldByNumber(field).getName();
    }

    /** Whether this is a batch that only has conditions, which is as safe to repeat as a read. */
    boolean onlyChecks() {
        Kv.PipelineCall.Builder call = message.apply(Kv.RequestHeader.newBuilder());
        return call.hasBatchWrite() && call.getBatchWrite().getOperationsCount() == 0;
    }

    /** Whether the routes are of a later keyspace than the one for which this request was planned. */
    boolean isOutdatedBy(Routes routes) {
        // Keyspace ids only grow, so no later routes will cover a position that precedes the keyspace.
        return (bound != null && bound.isReplacedBy(routes.identity))
                || (target == Target.POSITION
                        && keys.getFirst().isBefore(routes.keys.whole().start()));
    }

    /** The shard to ask; null in a hole of the routes. */
    Routes.@Nullable Route locate(Routes routes) {
        if (target == Target.POSITION) {
            return routes.at(keys.getFirst());
        }
        Routes.Route first = routes.of(keys.getFirst());
        if (first != null && target == Target.ONE_SHARD) {
            for (Bytes key : keys.subList(1, keys.size())) {
                Routes.Route other = routes.of(key);
                if (other == null) {
                    return null;
                }
                if (other.shard != first.shard) {
                    throw KvException.of(
                            "CROSS_SHARD",
                            Outcome.NOT_APPLIED,
                            "the keys span shards " + first.shard + " and " + other.shard);
                }
            }
        }
        return first;
    }

    /** Whether other shards than this one take part. */
    boolean spreadsBeyond(Routes.Route route, Routes routes) {
        if (target == Target.ALL_SHARDS) {
            return true;
        }
        return target == Target.SPREAD
                && keys.stream().map(routes::of).anyMatch(other -> other == null || other.shard != route.shard);
    }
}
