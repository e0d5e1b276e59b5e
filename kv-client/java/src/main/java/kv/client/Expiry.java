package kv.client;

import java.time.Duration;
import java.util.function.Consumer;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/** Determines when a key expires. */
public final class Expiry {
    /** The key never expires, even if it had a TTL before. */
    public static final Expiry NEVER = new Expiry(null);

    private final Kv.@Nullable Expiry wire;

    private Expiry(Kv.@Nullable Expiry wire) {
        this.wire = wire;
    }

    /** The key expires {@code ttl} after the write. */
    public static Expiry after(Duration ttl) {
        return new Expiry(
                Kv.Expiry.newBuilder().setAfterMs(Durations.millis("ttl", ttl)).build());
    }

    /** Attaches the key to a lease of the same keyspace. The key is deleted soon after the lease ends. */
    public static Expiry with(Lease lease) {
        return withLease(lease.id());
    }

    /** Attaches the key to a lease by id, such as a lease that another process holds. */
    public static Expiry withLease(long id) {
        return new Expiry(Kv.Expiry.newBuilder().setLeaseId(id).build());
    }

    /** Once it was not renewed for so long. */
    static Expiry leased(Duration ttl) {
        return new Expiry(
                Kv.Expiry.newBuilder().setLeaseMs(Durations.millis("ttl", ttl)).build());
    }

    /** Returns the expiry with which a rewritten key ends when the stored one would. */
    static Expiry of(Kv.KeyValue stored) {
        if (stored.hasLeaseOwner()) {
            throw KvException.invalid(
                    "keep_ttl", "key " + new Bytes(stored.getKey()) + " is a lease or a lock's claim");
        }
        if (stored.getLeaseId() != 0) {
            return withLease(stored.getLeaseId());
        }
        if (stored.getExpiresMs() != 0) {
            return new Expiry(
                    Kv.Expiry.newBuilder().setAtMs(stored.getExpiresMs()).build());
        }
        // Below feature level 10, nodes report only the remaining time.
        return stored.hasTtlMs() ? after(Duration.ofMillis(Math.max(stored.getTtlMs(), 1))) : NEVER;
    }

    void into(Consumer<Kv.Expiry> field) {
        if (wire != null) {
            field.accept(wire);
        }
    }
}
