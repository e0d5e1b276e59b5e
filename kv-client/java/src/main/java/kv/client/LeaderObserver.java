package kv.client;

import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.jspecify.annotations.Nullable;

/**
 * Follows the leader of an election, and outlasts outages. A slow caller skips leaders that have already resigned. Make
 * one call at a time; any thread may close the observer.
 */
public final class LeaderObserver implements AutoCloseable {
    private static final long NO_LEADER = 0;
    private static final long UNREPORTED = -1;

    private final Requests requests;
    private final String base;

    /** The token of the leader that was returned last. */
    private volatile long reported = UNREPORTED;

    // Confined to the event loop.
    private @Nullable Job waiting;
    private boolean isClosed;

    LeaderObserver(Requests requests, String base) {
        this.requests = requests;
        this.base = base;
    }

    /**
     * Returns the current leader first, and then waits for each change. Empty means that there is no leader.
     *
     * @throws KvException.Closed once the observer or its client is closed
     */
    public Optional<Leader> next() {
        return requests.jobs().await(this::awaitChange);
    }

    public CompletableFuture<Optional<Leader>> nextAsync() {
        return requests.jobs().start(this::awaitChange, unwanted -> reported = UNREPORTED);
    }

    private CompletableFuture<Optional<Leader>> awaitChange(Job job) {
        waiting = job;
        stopIfClosed();
        return ClaimFeed.until(requests, base, event -> true, this::change).run(job);
    }

    private Optional<Optional<Leader>> change(List<Entry> claims) {
        Optional<Leader> leader = Leader.of(Claim.read(claims));
        long token = leader.map(Leader::token).orElse(NO_LEADER);
        if (token == reported) {
            return Optional.empty();
        }
        reported = token;
        return Optional.of(leader);
    }

    private void stopIfClosed() {
        if (isClosed && waiting != null) {
            waiting.stop(KvException.of("CLOSED", Outcome.NOT_APPLIED, "the observer is closed"));
        }
    }

    @Override
    public void close() {
        requests.jobs().loop.execute(() -> {
            isClosed = true;
            stopIfClosed();
        });
    }
}
