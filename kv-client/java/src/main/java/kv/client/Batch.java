package kv.client;

import static java.util.Objects.requireNonNull;

import kv.v1.Kv;

/**
 * Writes and conditions on any keys of a keyspace. The writes are applied atomically if all conditions hold. A batch is
 * not thread-safe, and additions made after submitting it are not sent.
 */
public final class Batch implements Puts<Batch> {
    private final Kv.BatchWriteRequest.Builder wire = Kv.BatchWriteRequest.newBuilder();

    /** Creates an empty batch. */
    public Batch() {}

    public Batch require(Condition condition) {
        wire.addConditions(condition.wire);
        return this;
    }

    @Override
    public Batch put(Bytes key, Bytes value, Expiry expiry) {
        var put = Kv.PutOperation.newBuilder()
                .setKey(requireNonNull(key, "key").wire)
                .setValue(requireNonNull(value, "value").wire);
        expiry.into(put::setExpiry);
        wire.addOperations(Kv.WriteOperation.newBuilder().setPut(put));
        return this;
    }

    public Batch delete(Bytes key) {
        var delete = Kv.DeleteOperation.newBuilder().setKey(requireNonNull(key, "key").wire);
        wire.addOperations(Kv.WriteOperation.newBuilder().setDelete(delete));
        return this;
    }

    public Batch delete(String key) {
        return delete(Bytes.of(key));
    }

    /**
     * Adds to a counter without conflicting with other adds. If the conditions hold but the sum is below {@code min} or
     * above {@code max}, the whole batch fails with {@link KvException.OutOfBounds}. A missing key counts as 0, and only
     * a new key gets the expiry. Needs feature level 24.
     */
    public Batch add(Bytes key, long delta, long min, long max, Expiry expiry) {
        var add = Kv.AddOperation.newBuilder()
                .setKey(requireNonNull(key, "key").wire)
                .setDelta(delta)
                .setMin(min)
                .setMax(max);
        expiry.into(add::setExpiry);
        wire.addOperations(Kv.WriteOperation.newBuilder().setAdd(add));
        return this;
    }

    public Batch add(Bytes key, long delta, long min, long max) {
        return add(key, delta, min, max, Expiry.NEVER);
    }

    public Batch add(Bytes key, long delta) {
        return add(key, delta, Long.MIN_VALUE, Long.MAX_VALUE);
    }

    public Batch add(String key, long delta, long min, long max, Expiry expiry) {
        return add(Bytes.of(key), delta, min, max, expiry);
    }

    public Batch add(String key, long delta, long min, long max) {
        return add(Bytes.of(key), delta, min, max);
    }

    public Batch add(String key, long delta) {
        return add(Bytes.of(key), delta);
    }

    Batch expire(Bytes key, Expiry expiry) {
        var expire = Kv.ExpireOperation.newBuilder().setKey(key.wire);
        expiry.into(expire::setExpiry);
        wire.addOperations(Kv.WriteOperation.newBuilder().setExpire(expire));
        return this;
    }

    /** Appends the conditions and writes of another batch. */
    Batch append(Batch other) {
        wire.mergeFrom(other.build());
        return this;
    }

    Batch copy() {
        return new Batch().append(this);
    }

    Kv.BatchWriteRequest build() {
        return wire.build();
    }
}
