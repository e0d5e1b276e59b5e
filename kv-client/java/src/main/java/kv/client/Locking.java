package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import java.time.Duration;
import java.util.HexFormat;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * Acquires a lock: writes a claim key, and waits until the lock's queue grants it. docs/reference/grpc.md describes the keys.
 * Confined to the client's event loop.
 */
final class Locking {
    private final Requests requests;
    private final String name;
    private final String base;
    final Lock lock;

    private Locking(Requests requests, String name, String base, Lock lock) {
        this.requests = requests;
        this.name = name;
        this.base = base;
        this.lock = lock;
    }

    /** The braces put all claims of a lock into one shard of a hash keyspace. */
    static String common(String name) {
        return "lock:{" + name + "}";
    }

    static Job.Work<List<Claim>> claims(Requests requests, String name) {
        return Page.list(requests, common(requireNonNull(name, "name")) + ":").map(Claim::read);
    }

    static Job.Work<Lock> lock(Requests requests, LockRequest request) {
        return tryLock(requests, request, Duration.ofSeconds(Long.MAX_VALUE)).map(Optional::orElseThrow);
    }

    /** Looks once however short the wait is. */
    static Job.Work<Optional<Lock>> tryLock(Requests requests, LockRequest request, Duration wait) {
        Deadline patience = Deadline.after(wait.isNegative() ? Duration.ZERO : Durations.bounded(wait));
        Job.Work<Locking> claim = claim(requests, request, common(request.name()));
        return job -> claim.run(job).thenCompose(queued -> queued.await(job, patience));
    }

    /** Appends a claim to the queue below a base key and starts renewing it. The lock may not be held yet. */
    static Job.Work<Locking> claim(Requests requests, LockRequest request, String base) {
        Bytes key = Bytes.of(base + ":" + HexFormat.of().toHexDigits(Session.drawId()));
        // All write the first key, so that whoever comes later has a higher version, also where claims lie in several
        // shards.
        Batch batch = new Batch()
                .put(base, "", Expiry.after(request.ttl()))
                .put(key, Bytes.of(request.mode() + " " + request.owner()), Expiry.leased(request.ttl()));
        Deadline lasts = Deadline.after(request.ttl());
        return job -> Kept.create(job, requests, key, batch).thenApply(written -> {
            Lock lock = new Lock(written.version(), new Kept(requests, key, lasts));
            return new Locking(requests, request.name(), base, lock);
        });
    }

    private CompletableFuture<Optional<Lock>> await(Job job, Deadline patience) {
        // Who could not look, and has no time to look again, has seen nobody else hold it.
        CompletableFuture<Boolean> first = Futures.recover(
                look(job),
                KvException.DeadlineExceeded.class,
                late -> patience.isOver() ? failedFuture(late) : completedFuture(false));
        CompletableFuture<Boolean> turn = first.thenCompose(
                holds -> holds || patience.isOver() ? completedFuture(holds) : awaitTurn(job, patience));
        CompletableFuture<Optional<Lock>> held = turn.thenCompose(holds -> holds
                ? completedFuture(Optional.of(lock))
                : lock.kept.ending().run(job).thenApply(ended -> Optional.empty()));
        Futures.then(held, any -> {}, error -> lock.kept.abandon());
        return held;
    }

    /** Returns false if the deadline passes first. */
    private CompletableFuture<Boolean> awaitTurn(Job job, Deadline patience) {
        return job.within(patience.remaining(), turn().map(Optional::of)).thenApply(Optional::isPresent);
    }

    /** Waits until the lock is held. The claim keeps its position during an outage. */
    Job.Work<Boolean> turn() {
        // Only the deletion of another claim can pass the lock on.
        return ClaimFeed.until(
                requests,
                base,
                event -> event.value().isEmpty(),
                entries -> holds(entries) ? Optional.of(true) : Optional.empty());
    }

    private CompletableFuture<Boolean> look(Job job) {
        return Page.list(requests, base + ":").run(job).thenApply(this::holds);
    }

    private boolean holds(List<Entry> entries) {
        if (entries.stream().noneMatch(entry -> entry.key().equals(lock.kept.key))) {
            throw KvException.of(
                    "NOT_FOUND", Outcome.NOT_APPLIED, "the claim of lock \"" + name + "\" expired while it waited");
        }
        return Claim.read(entries).stream().anyMatch(claim -> claim.token() == lock.token() && claim.holds());
    }
}
