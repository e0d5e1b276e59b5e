package kv.client;

import java.time.Duration;
import java.util.HexFormat;
import java.util.concurrent.CompletableFuture;

/** A lease, to which {@link Expiry#with} attaches keys. It is renewed until it is revoked or its client is closed. */
public final class Lease implements AutoCloseable {
    private final long id;
    final Kept kept;

    private Lease(long id, Kept kept) {
        this.id = id;
        this.kept = kept;
    }

    static Job.Work<Lease> grant(Requests requests, Duration asked) {
        Duration ttl = Kept.ttl(asked);
        long id = Session.drawId();
        Bytes key = Bytes.of("lease:" + HexFormat.of().toHexDigits(id));
        Batch batch = new Batch()
                .require(Condition.absent(key))
                .put(key, Bytes.of(ttl.toMillis() + " " + Kept.OWNER), Expiry.leased(ttl));
        Deadline lasts = Deadline.after(ttl);
        return job -> Kept.create(job, requests, key, batch).thenApply(result -> {
            if (!result.applied()) {
                throw KvException.invalid("lease_id", "collides with an existing lease: try again");
            }
            return new Lease(id, new Kept(requests, key, lasts));
        });
    }

    /** Returns the unsigned id, with which other processes can attach keys. */
    public long id() {
        return id;
    }

    /**
     * Returns a condition that holds only while the lease is alive. The cluster evaluates it, so it is safe even if
     * this process was paused.
     */
    public Condition guard() {
        return Condition.exists(kept.key);
    }

    /** Returns whether the lease is alive as far as this process knows. The result may be outdated immediately. */
    public boolean isAlive() {
        return kept.lasts();
    }

    /** Returns a future that completes when the lease has ended or may have expired. */
    public CompletableFuture<Void> lost() {
        return kept.lost();
    }

    /** Revokes the lease, and its keys are deleted within about a second. On failure, the lease is left to expire. */
    public void revoke() {
        kept.end();
    }

    public CompletableFuture<Void> revokeAsync() {
        return kept.endAsync();
    }

    /** Revokes the lease and ignores errors. */
    @Override
    public void close() {
        kept.close();
    }
}
