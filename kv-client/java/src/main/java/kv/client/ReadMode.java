package kv.client;

import java.time.Duration;
import kv.v1.Kv;

/** What a read promises. */
public final class ReadMode {
    /** Sees every write that was acknowledged before it began. The default. */
    public static final ReadMode LINEARIZABLE = new ReadMode(options(Kv.Consistency.CONSISTENCY_LINEARIZABLE));

    /** The same while clocks drift less than they may; the leader need not ask the others. */
    public static final ReadMode LEASE = new ReadMode(options(Kv.Consistency.CONSISTENCY_LEASE));

    /** Any replica's state, however old. */
    public static final ReadMode STALE = new ReadMode(options(Kv.Consistency.CONSISTENCY_STALE));

    final Kv.ReadOptions wire;

    private ReadMode(Kv.ReadOptions.Builder wire) {
        this.wire = wire.build();
    }

    /** From any replica; sees every write that was acknowledged so long before it began. */
    public static ReadMode stale(Duration most) {
        return new ReadMode(STALE.wire.toBuilder().setMaxStalenessMs(Durations.millis("staleness", most)));
    }

    /** The state at a timestamp, as {@link Keyspace#snapshot} gives one. */
    public static ReadMode snapshot(long at) {
        return new ReadMode(options(Kv.Consistency.CONSISTENCY_SNAPSHOT).setSnapshotTimestamp(at));
    }

    private static Kv.ReadOptions.Builder options(Kv.Consistency consistency) {
        return Kv.ReadOptions.newBuilder().setConsistency(consistency);
    }

    Operation.Kind kind() {
        boolean isAnywhere = wire.getConsistency() == Kv.Consistency.CONSISTENCY_STALE
                || wire.getConsistency() == Kv.Consistency.CONSISTENCY_SNAPSHOT;
        return isAnywhere ? Operation.Kind.READ_ANYWHERE : Operation.Kind.READ;
    }
}
