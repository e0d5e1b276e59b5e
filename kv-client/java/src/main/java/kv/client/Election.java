package kv.client;

import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * A leader election, shared with the clients of all languages and with {@code kvctl elect}. It is the exclusive lock of
 * the same name, and a candidate's value is its claim's owner. Immutable and thread-safe.
 */
public final class Election {
    private final Keyspace keyspace;
    private final LockRequest request;

    Election(Keyspace keyspace, LockRequest request) {
        this.keyspace = keyspace;
        this.request = request;
    }

    /** Returns a view in which an unresponsive candidate is removed after this time. The default is 10 s. */
    public Election ttl(Duration ttl) {
        return new Election(keyspace, request.ttl(ttl));
    }

    /** Waits until this candidate is elected, in FIFO order. It leads while it holds the lock; releasing resigns. */
    public Lock campaign(String value) {
        return keyspace.lock(request.owner(value));
    }

    public CompletableFuture<Lock> campaignAsync(String value) {
        return keyspace.async().lock(request.owner(value));
    }

    /** Returns the current leader, or empty if there is none. */
    public Optional<Leader> leader() {
        return Leader.of(keyspace.claims(request.name()));
    }

    public CompletableFuture<Optional<Leader>> leaderAsync() {
        return keyspace.requests
                .jobs()
                .start(Locking.claims(keyspace.requests, request.name()).map(Leader::of));
    }

    /** Follows the changes of the leader. */
    public LeaderObserver observe() {
        return new LeaderObserver(keyspace.requests, Locking.common(request.name()));
    }
}
