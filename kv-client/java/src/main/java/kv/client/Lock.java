package kv.client;

import java.util.concurrent.CompletableFuture;

/**
 * A lock that is held, until it is released, or lost because the cluster did not hear of its holder in time. A holder that was
 * only paused does not know that yet, so whatever the lock protects is written on its {@link #guard}.
 */
public final class Lock implements AutoCloseable {
    private final long token;
    final Kept kept;

    Lock(long token, Kept kept) {
        this.token = token;
        this.kept = kept;
    }

    /** Later holders have higher ones. Systems outside of the cluster keep the highest they have seen, and refuse lower ones. */
    public long token() {
        return token;
    }

    /** Has a write applied only while the lock is held: by the cluster's time, whatever this process thinks. */
    public Condition guard() {
        return Condition.version(kept.key, token);
    }

    /** As far as this process knows: a moment later it may not be. */
    public boolean isHeld() {
        return kept.lasts();
    }

    /** Completed once it is released or lost, or nobody can tell any more that it is not. */
    public CompletableFuture<Void> lost() {
        return kept.lost();
    }

    /** Gives it to the next. If this fails it goes to the next once it has expired. */
    public void release() {
        kept.end();
    }

    public CompletableFuture<Void> releaseAsync() {
        return kept.endAsync();
    }

    /** Releases it, and keeps a failure to itself. */
    @Override
    public void close() {
        kept.close();
    }
}
