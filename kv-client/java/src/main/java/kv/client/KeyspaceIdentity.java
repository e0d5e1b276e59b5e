package kv.client;

import java.util.Optional;
import java.util.OptionalLong;
import kv.v1.Kv;

/**
 * Distinguishes a keyspace from the others that have had its name. Both numbers are unsigned, and only grow.
 *
 * @param generation empty if the node is too old to report it
 */
record KeyspaceIdentity(int id, OptionalLong generation) {
    static KeyspaceIdentity of(Kv.ListRoutesResponse routes) {
        return new KeyspaceIdentity(
                routes.getKeyspaceId(),
                routes.hasGeneration() ? OptionalLong.of(routes.getGeneration()) : OptionalLong.empty());
    }

    boolean isReplacedBy(KeyspaceIdentity other) {
        return Integer.compareUnsigned(id, other.id) < 0
                || (generation.isPresent()
                        && Long.compareUnsigned(generation.getAsLong(), other.generation.orElse(0)) < 0);
    }

    /** The header field with which a node of another keyspace refuses a request. */
    Optional<Kv.KeyspaceIdentity> wire() {
        return generation.stream()
                .mapToObj(known -> Kv.KeyspaceIdentity.newBuilder()
                        .setId(id)
                        .setGeneration(known)
                        .build())
                .findAny();
    }
}
