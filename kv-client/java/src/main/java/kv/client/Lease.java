package kv.client;

import java.time.Duration;
import java.util.HexFormat;
import java.util.concurrent.CompletableFuture;

/** What keys can live as long as, by {@link Expiry#with}. It is renewed until it is revoked or its client is closed. */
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
                throw KvException.invalid("lease_id", "is another lease's: ask again");
            }
            return new Lease(id, new Kept(requests, key, lasts));
        });
    }

    /** By which other processes know it; without a sign. */
    public long id() {
        return id;
    }

    /** Has a write applied only while the lease lives: by the cluster's time, whatever this process thinks. */
    public Condition guard() {
        return Condition.exists(kept.key);
    }

    /** As far as this process knows: a moment later it may not be. */
    public boolean isAlive() {
        return kept.lasts();
    }

    /** Completed once it is over, or nobody can tell any more that it is not. */
    public CompletableFuture<Void> lost() {
        return kept.lost();
    }

    /** Ends it; its keys are deleted within about a second. If this fails it ends by itself. */
    public void revoke() {
        kept.end();
    }

    public CompletableFuture<Void> revokeAsync() {
        return kept.endAsync();
    }

    /** Revokes it, and keeps a failure to itself. */
    @Override
    public void close() {
        kept.close();
    }
}
