package kv.client;

import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import kv.client.wire.Admin;

/** The immutable settings of a new keyspace. */
public final class KeyspaceOptions {
    /** Without the name. */
    final Admin.CreateKeyspaceRequest wire;

    final boolean ifNotExists;

    private KeyspaceOptions(Admin.CreateKeyspaceRequest.Builder wire, boolean ifNotExists) {
        this.wire = wire.build();
        this.ifNotExists = ifNotExists;
    }

    /** A keyspace that spreads keys evenly over its shards. */
    public static KeyspaceOptions hash() {
        return new KeyspaceOptions(
                Admin.CreateKeyspaceRequest.newBuilder().setKind(Admin.KeyspaceKind.KEYSPACE_KIND_HASH), false);
    }

    /** A keyspace that keeps keys in order. The split keys are the first keys of its second and later shards. */
    public static KeyspaceOptions range(List<Bytes> splitKeys) {
        var wire = Admin.CreateKeyspaceRequest.newBuilder().setKind(Admin.KeyspaceKind.KEYSPACE_KIND_RANGE);
        splitKeys.forEach(key -> wire.addSplitKeys(key.wire));
        return new KeyspaceOptions(wire, false);
    }

    public static KeyspaceOptions range(String... splitKeys) {
        return range(Arrays.stream(splitKeys).map(Bytes::of).toList());
    }

    /** Sets the initial number of shards of a hash keyspace. The default is the cluster's. */
    public KeyspaceOptions shards(int shards) {
        return new KeyspaceOptions(wire.toBuilder().setShards(positive("shards", shards)), ifNotExists);
    }

    /** Sets the copies of each shard: 1, 3, 5 or 7. The default is 3, or fewer in a smaller cluster. */
    public KeyspaceOptions replicas(int replicas) {
        return new KeyspaceOptions(wire.toBuilder().setReplicas(positive("replicas", replicas)), ifNotExists);
    }

    /** Sets how long overwritten versions are kept, rounded up to seconds. By default they are not kept. */
    public KeyspaceOptions retention(Duration retention) {
        long seconds = retention.isZero() ? 0 : (Durations.millis("retention", retention) + 999) / 1000;
        return new KeyspaceOptions(wire.toBuilder().setRetentionSeconds(seconds), ifNotExists);
    }

    /** Serves lease reads without a quorum round, and replaces a crashed leader later. */
    public KeyspaceOptions withoutFastFailover() {
        return new KeyspaceOptions(wire.toBuilder().setFastFailover(false), ifNotExists);
    }

    /**
     * Accepts an existing keyspace of the same kind, and leaves its settings unchanged. The creation is then safe to
     * repeat.
     */
    public KeyspaceOptions ifNotExists() {
        return new KeyspaceOptions(wire.toBuilder(), true);
    }

    KeyspaceKind kind() {
        return wire.getKind() == Admin.KeyspaceKind.KEYSPACE_KIND_RANGE ? KeyspaceKind.RANGE : KeyspaceKind.HASH;
    }

    private static int positive(String field, int number) {
        if (number < 1) {
            throw KvException.invalid(field, "must be positive, is " + number);
        }
        return number;
    }
}
