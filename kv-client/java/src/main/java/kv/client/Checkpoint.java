package kv.client;

import java.util.Optional;

/**
 * The stored position up to which a partition of a consumer group is acknowledged. Each update is a compare-and-set on
 * the version, so only one of two competing readers succeeds.
 */
record Checkpoint(Bytes key, Position position, long version) {
    /** A partition that covers no keys has an empty position. */
    static Checkpoint of(Entry entry) {
        Position position = entry.value().isEmpty()
                ? Position.NONE
                : Position.fromBytes(entry.value().toArray());
        return new Checkpoint(entry.key(), position, entry.version());
    }

    /** Returns a copy of the batch that also stores the next position, if this checkpoint is still current. */
    Batch advance(Batch batch, Position next) {
        return batch.copy().require(Condition.version(key, version)).put(key, Bytes.of(next.toBytes()));
    }

    /** Returns the checkpoint that a batch from {@link #advance} has stored, or empty if a condition failed. */
    Optional<Checkpoint> advanced(WriteResult result, Position next) {
        return result.applied() ? Optional.of(new Checkpoint(key, next, result.version())) : Optional.empty();
    }
}
