package kv.client;

import static java.util.concurrent.CompletableFuture.failedFuture;

import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Function;
import java.util.function.Predicate;
import org.jspecify.annotations.Nullable;

/** Follows the claims of a lock, and outlasts outages. Confined to the client's event loop. */
final class ClaimFeed {
    private static final long RETRY_BACKOFF = TimeUnit.MILLISECONDS.toNanos(100);

    private final Requests requests;
    private final String prefix;
    private final Predicate<Event> isRelevant;
    private @Nullable Watching changes;

    /** Whether the claims must be read again before waiting for a change. */
    private boolean isStale;

    private ClaimFeed(Requests requests, String base, Predicate<Event> isRelevant) {
        this.requests = requests;
        this.prefix = base + ":";
        this.isRelevant = isRelevant;
    }

    /** Passes the claims' entries to {@code visit}, now and after each relevant event, until it returns a result. */
    static <T> Job.Work<T> until(
            Requests requests, String base, Predicate<Event> isRelevant, Function<List<Entry>, Optional<T>> visit) {
        return job -> {
            ClaimFeed feed = new ClaimFeed(requests, base, isRelevant);
            CompletableFuture<T> result = job.repeat(() -> feed.retrying(job).thenApply(read -> read.flatMap(visit)));
            return result.whenComplete((value, error) -> feed.unwatch());
        };
    }

    private CompletableFuture<Optional<List<Entry>>> retrying(Job job) {
        // Closing a watch stops the job that last read it, so that must not be the job that retries.
        return Futures.recover(job.nested(this::step), KvException.class, error -> {
            unwatch();
            boolean isTransient =
                    error instanceof KvException.DeadlineExceeded || error instanceof KvException.PositionCollected;
            return isTransient ? job.sleep(RETRY_BACKOFF) : failedFuture(error);
        });
    }

    private CompletableFuture<Optional<List<Entry>>> step(Job job) {
        Watching watching = changes;
        if (watching == null) {
            // Watch before reading, so that no change is missed.
            return Watching.start(requests, Watch.prefix(prefix).keysOnly())
                    .run(job)
                    .thenApply(started -> {
                        changes = started;
                        isStale = true;
                        return Optional.empty();
                    });
        }
        if (isStale) {
            isStale = false;
            return Page.list(requests, prefix).run(job).thenApply(Optional::of);
        }
        return watching.peek(job).thenApply(commit -> {
            watching.unread.take();
            isStale = commit.orElseThrow().events().stream().anyMatch(isRelevant);
            return Optional.empty();
        });
    }

    private void unwatch() {
        if (changes != null) {
            changes.close();
            changes = null;
        }
    }
}
