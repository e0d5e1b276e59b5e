package kv.client;

import java.util.concurrent.CompletableFuture;

/**
 * A distributed lock that is held until it is released or its renewal fails for too long. A paused holder may not know
 * that it has lost the lock, so make protected writes conditional on {@link #guard}.
 */
public final class Lock implements AutoCloseable {
    private final long token;
    final Kept kept;

    Lock(long token, Kept kept) {
        this.token = token;
        this.kept = kept;
    }

    /**
     * Returns the fencing token, which is higher for each later holder. External systems should remember the highest
     * token they have seen and reject lower ones.
     */
    public long token() {
        return token;
    }

    /**
     * Returns a condition that holds only while the lock is held. The cluster evaluates it, so it is safe even if this
     * process was paused.
     */
    public Condition guard() {
        return Condition.version(kept.key, token);
    }

    /** Returns whether the lock is held as far as this process knows. The result may be outdated immediately. */
    public boolean isHeld() {
        return kept.lasts();
    }

    /** Returns a future that completes when the lock is released, is lost or may have expired. */
    public CompletableFuture<Void> lost() {
        return kept.lost();
    }

    /** Releases the lock. On failure, the lock is freed when its claim expires. */
    public void release() {
        kept.end();
    }

    public CompletableFuture<Void> releaseAsync() {
        return kept.endAsync();
    }

    /** Releases the lock and ignores errors. */
    @Override
    public void close() {
        kept.close();
    }
}
