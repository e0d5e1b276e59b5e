package kv.client;

import java.time.Duration;
import java.util.function.Consumer;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/** When a key ceases to exist by itself. */
public final class Expiry {
    /** It exists until it is deleted, also if it had an expiry before. */
    public static final Expiry NEVER = new Expiry(null);

    private final Kv.@Nullable Expiry wire;

    private Expiry(Kv.@Nullable Expiry wire) {
        this.wire = wire;
    }

    /** So long after the write. */
    public static Expiry after(Duration ttl) {
        return new Expiry(
                Kv.Expiry.newBuilder().setAfterMs(Durations.millis("ttl", ttl)).build());
    }

    /** Soon after the lease has ended, which is of the same keyspace. */
    public static Expiry with(Lease lease) {
        return withLease(lease.id());
    }

    /** The same, of a lease that another process keeps. */
    public static Expiry withLease(long id) {
        return new Expiry(Kv.Expiry.newBuilder().setLeaseId(id).build());
    }

    /** Once it was not renewed for so long. */
    static Expiry leased(Duration ttl) {
        return new Expiry(
                Kv.Expiry.newBuilder().setLeaseMs(Durations.millis("ttl", ttl)).build());
    }

    void into(Consumer<Kv.Expiry> field) {
        if (wire != null) {
            field.accept(wire);
        }
    }
}
