package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import java.time.Duration;
import java.util.HexFormat;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import org.jspecify.annotations.Nullable;

/**
 * Acquires a lock: writes a claim key, and waits until the lock's queue grants it. docs/clients.md describes the keys.
 * Confined to the client's event loop.
 */
final class Locking {
    /** Before another look, if one failed. */
    private static final long PAUSE = TimeUnit.MILLISECONDS.toNanos(100);

    private final Requests requests;
    private final String name;
    private final Lock lock;
    private @Nullable Watching changes;

    private Locking(Requests requests, String name, Lock lock) {
        this.requests = requests;
        this.name = name;
        this.lock = lock;
    }

    /** The braces put all claims of a lock into one shard of a hash keyspace. */
    private static String common(String name) {
        return "lock:{" + name + "}";
    }

    static Job.Work<List<Claim>> claims(Requests requests, String name) {
        return entries(requests, requireNonNull(name, "name")).map(Claim::read);
    }

    private static Job.Work<List<Entry>> entries(Requests requests, String name) {
        Job.Work<Page> first = Page.first(requests.withReads(ReadMode.LINEARIZABLE), Scan.prefix(common(name) + ":"));
        return job -> first.run(job).thenCompose(page -> page.rest(job));
    }

    static Job.Work<Lock> lock(Requests requests, LockRequest request) {
        return tryLock(requests, request, Duration.ofSeconds(Long.MAX_VALUE)).map(Optional::orElseThrow);
    }

    /** Looks once however short the wait is. */
    static Job.Work<Optional<Lock>> tryLock(Requests requests, LockRequest request, Duration wait) {
        Deadline patience = Deadline.after(wait.isNegative() ? Duration.ZERO : Durations.bounded(wait));
        Bytes key = Bytes.of(common(request.name()) + ":" + HexFormat.of().toHexDigits(Session.drawId()));
        // All write the first key, so that whoever comes later has a higher version, also where claims lie in several
        // shards.
        Batch batch = new Batch()
                .put(common(request.name()), "", Expiry.after(request.ttl()))
                .put(key, Bytes.of(request.mode() + " " + request.owner()), Expiry.leased(request.ttl()));
        Deadline lasts = Deadline.after(request.ttl());
        return job -> Kept.create(job, requests, key, batch).thenCompose(written -> {
            Lock lock = new Lock(written.version(), new Kept(requests, key, lasts));
            return new Locking(requests, request.name(), lock).await(job, patience);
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

    /** False if the patience ends first. The claim keeps its place while the cluster cannot be asked. */
    private CompletableFuture<Boolean> awaitTurn(Job job, Deadline patience) {
        Job waiting = new Job(requests.jobs().loop);
        CompletableFuture<Boolean> turn = new CompletableFuture<>();
        Futures.then(
                waiting.repeat(() -> Futures.recover(step(waiting), KvException.class, error -> {
                    unwatch();
                    boolean passes = error instanceof KvException.DeadlineExceeded
                            || error instanceof KvException.PositionCollected;
                    return passes ? waiting.sleep(PAUSE) : failedFuture(error);
                })),
                turn::complete,
                turn::completeExceptionally);
        Runnable dropTimer = requests.jobs().loop.schedule(patience.remaining(), () -> turn.complete(false));
        Futures.whenEnded(turn, () -> {
            dropTimer.run();
            waiting.stop(KvException.cancelled());
            unwatch();
        });
        return job.own(turn);
    }

    private CompletableFuture<Optional<Boolean>> step(Job job) {
        Watching watching = changes;
        if (watching == null) {
            // From before the look, so that nothing is missed in between.
            return Watching.start(requests, Watch.prefix(common(name) + ":").keysOnly())
                    .run(job)
                    .thenCompose(started -> {
                        changes = started;
                        return lookAgain(job);
                    });
        }
        return watching.peek(job).thenCompose(commit -> {
            commit.ifPresent(any -> watching.unread.take());
            // Nothing but the end of others' claims brings the turn.
            boolean ends = commit.stream()
                    .flatMap(taken -> taken.events().stream())
                    .anyMatch(event -> event.value().isEmpty());
            return ends ? lookAgain(job) : completedFuture(Optional.empty());
        });
    }

    private CompletableFuture<Optional<Boolean>> lookAgain(Job job) {
        return look(job).thenApply(holds -> holds ? Optional.of(true) : Optional.empty());
    }

    private CompletableFuture<Boolean> look(Job job) {
        return entries(requests, name).run(job).thenApply(entries -> {
            if (entries.stream().noneMatch(entry -> entry.key().equals(lock.kept.key))) {
                throw KvException.of(
                        "NOT_FOUND", Outcome.NOT_APPLIED, "the claim of lock \"" + name + "\" expired while it waited");
            }
            return Claim.read(entries).stream().anyMatch(claim -> claim.token() == lock.token() && claim.holds());
        });
    }

    private void unwatch() {
        Watching watching = changes;
        changes = null;
        if (watching != null) {
            watching.close();
        }
    }
}
