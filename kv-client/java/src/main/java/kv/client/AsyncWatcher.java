package kv.client;

import static java.util.concurrent.CompletableFuture.failedFuture;

import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.jspecify.annotations.Nullable;

/** A {@link Watcher} whose commits come as futures, one at a time. */
public final class AsyncWatcher implements AutoCloseable {
    private final Watching watching;

    /** Its commit counts as taken only once it is completed with it, so a future that is cancelled loses none. */
    private @Nullable CompletableFuture<Optional<Commit>> offered;

    AsyncWatcher(Watching watching) {
        this.watching = watching;
    }

    /** The next commit; empty once the watcher is closed. The future before must be done. */
    public synchronized CompletableFuture<Optional<Commit>> next() {
        if (!settle()) {
            return failedFuture(KvException.invalid("watch", "is waited for already"));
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
