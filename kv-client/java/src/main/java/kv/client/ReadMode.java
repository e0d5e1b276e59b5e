package kv.client;

import java.time.Duration;
import kv.v1.Kv;

/** The consistency level of a read. */
public final class ReadMode {
    /** Sees every write that was acknowledged before it began. The default. */
    public static final ReadMode LINEARIZABLE = new ReadMode(options(Kv.Consistency.CONSISTENCY_LINEARIZABLE));

    /** Linearizable while clock drift stays within its bound. Saves a quorum round trip if fast failover is off. */
    public static final ReadMode LEASE = new ReadMode(options(Kv.Consistency.CONSISTENCY_LEASE));

    /** Any replica's state, however old. */
    public static final ReadMode STALE = new ReadMode(options(Kv.Consistency.CONSISTENCY_STALE));

    final Kv.ReadOptions wire;

    private ReadMode(Kv.ReadOptions.Builder wire) {
        this.wire = wire.build();
    }

    /** Reads from any replica, and sees every write acknowledged more than {@code most} ago. */
    public static ReadMode stale(Duration most) {
        return new ReadMode(STALE.wire.toBuilder().setMaxStalenessMs(Durations.millis("staleness", most)));
    }

    /** Reads the state as of a timestamp, such as one from {@link Keyspace#snapshot}. */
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
