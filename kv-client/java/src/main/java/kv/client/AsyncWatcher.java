package kv.client;

import static java.util.concurrent.CompletableFuture.failedFuture;

import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.jspecify.annotations.Nullable;

/** An asynchronous {@link Watcher}, which returns one future per commit. */
public final class AsyncWatcher implements AutoCloseable {
    private final Watching watching;

    /** Its commit counts as taken only once it is completed with it, so a future that is cancelled loses none. */
    private @Nullable CompletableFuture<Optional<Commit>> offered;

    AsyncWatcher(Watching watching) {
        this.watching = watching;
    }

    /** Returns the next commit, or empty once the watcher is closed. The previous future must have completed. */
    public synchronized CompletableFuture<Optional<Commit>> next() {
        if (!settle()) {
            return failedFuture(KvException.invalid("watch", "already has a pending next()"));
        }
        offered = watching.core.jobs.start(watching::peek);
        return offered;
    }

    /** See {@link Watcher#position}. */
    public synchronized Position position() {
        settle();
        return watching.unread.taken();
    }

    /** False while a commit is awaited. */
    private boolean settle() {
        if (offered != null && offered.isDone()) {
            if (!offered.isCompletedExceptionally() && offered.join().isPresent()) {
                watching.unread.take();
            }
            offered = null;
        }
        return offered == null;
    }

    @Override
    public void close() {
        watching.core.jobs.loop.execute(watching::close);
    }
}
