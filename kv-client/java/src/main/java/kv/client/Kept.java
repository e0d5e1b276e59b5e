package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicReference;

/**
 * Renews a lease or lock claim until it is released or the cluster reports it gone. The client considers it lost as
 * soon as it may have expired in the cluster.
 */
final class Kept {
    /** So many times while it lasts. */
    private static final int RENEWALS = 3;

    /**
     * The timeout of a renewal, as a share of the TTL. A lease can outlast writes that take up to half of its TTL, and a
     * renewal that fails does so before the lease lapses.
     */
    private static final double RENEWAL_TIMEOUT_SHARE = 0.6;

    static final Duration TTL_MIN = Duration.ofSeconds(1);
    static final String OWNER = "process " + ProcessHandle.current().pid();

    final Bytes key;
    private final Requests requests;
    private final Duration ttl;
    private final Job renewing;
    private volatile Deadline lasts;
    private volatile boolean isGone;

    /** Completed where callbacks run; replaced if a renewal succeeds after all. */
    private volatile CompletableFuture<Void> lost = new CompletableFuture<>();

    /** Of the loop alone. */
    private boolean isToldLost;

    private Runnable dropTimer = () -> {};

    /** On the loop. {@code lasts} is counted from before the key was written. */
    Kept(Requests requests, Bytes key, Deadline lasts) {
        this.requests = requests;
        this.key = key;
        this.ttl = lasts.timeout();
        this.lasts = lasts;
        extend(lasts);
        renewing = requests.jobs().background(this::keep);
    }

    /** Writes such a key by a batch. If the caller will not learn that it was written, nobody need wait until it expires. */
    static CompletableFuture<WriteResult> create(Job job, Requests requests, Bytes key, Batch batch) {
        return Futures.recover(requests.write(batch).run(job), KvException.class, error -> {
            if (error.outcome() == Outcome.UNKNOWN) {
                requests.jobs().release(requests.delete(key));
            }
            return failedFuture(error);
        });
    }

    static Duration ttl(Duration asked) {
        Duration ttl = Durations.positive("ttl", asked);
        return ttl.compareTo(TTL_MIN) < 0 ? TTL_MIN : ttl;
    }

    private CompletableFuture<Boolean> keep(Job job) {
        Duration interval = ttl.dividedBy(RENEWALS);
        AtomicReference<Deadline> due =
                new AtomicReference<>(new Deadline(lasts.at() - ttl.toNanos() + interval.toNanos(), interval));
        CompletableFuture<Boolean> ended = job.repeat(
                () -> job.sleep(requireNonNull(due.get()).remaining()).thenCompose(slept -> {
                    due.set(Deadline.after(interval));
                    return renew(job);
                }));
        Futures.whenEnded(ended, () -> {
            isGone = true;
            dropTimer.run();
            tellLost();
        });
        return ended;
    }

    /** Gives something once the key is gone. It lasts from when the last renewal was sent that succeeded. */
    private CompletableFuture<Optional<Boolean>> renew(Job job) {
        Deadline deadline = Deadline.after(Duration.ofMillis((long) (ttl.toMillis() * RENEWAL_TIMEOUT_SHARE)));
        Deadline renewed = Deadline.after(ttl);
        CompletableFuture<Optional<Boolean>> gone = requests.until(deadline)
                .expire(key, Expiry.leased(ttl))
                .run(job)
                .thenApply(exists -> {
                    if (!exists) {
                        return Optional.of(true);
                    }
                    extend(renewed);
                    return Optional.empty();
                });
        return Futures.recover(gone, KvException.class, error -> {
            if (!job.isStopped()) {
                Log.warn("renewing " + key + " failed", error);
            }
            return completedFuture(Optional.empty());
        });
    }

    private void extend(Deadline until) {
        if (isToldLost) {
            isToldLost = false;
            lost = new CompletableFuture<>();
        }
        lasts = until;
        dropTimer.run();
        dropTimer = requests.jobs().loop.schedule(until.remaining(), this::tellLost);
    }

    private void tellLost() {
        isToldLost = true;
        CompletableFuture<Void> told = lost;
        requests.jobs().callBack(() -> told.complete(null));
    }

    boolean lasts() {
        return !isGone && !lasts.isOver();
    }

    CompletableFuture<Void> lost() {
        return lost.copy();
    }

    Job.Work<Boolean> ending() {
        isGone = true;
        requests.jobs().cancel(renewing);
        return requests.delete(key).map(Deleted::existed);
    }

    /** Whoever is interrupted lets go all the same. */
    void end() {
        try {
            requests.jobs().await(ending());
        } catch (KvException.Interrupted interrupted) {
            abandon();
            throw interrupted;
        }
    }

    CompletableFuture<Void> endAsync() {
        return requests.jobs().start(ending()).thenAccept(existed -> {});
    }

    /** Ends it without a wait. */
    void abandon() {
        requests.jobs().release(ending());
    }

    /** For try-with-resources, where an interrupt must not keep it from being ended, nor a failure hide what was done. */
    void close() {
        if (isGone) {
            return;
        }
        boolean wasInterrupted = Thread.interrupted();
        try {
            end();
        } catch (KvException untold) {
            // It is not renewed any more, and expires.
        } finally {
            if (wasInterrupted) {
                Thread.currentThread().interrupt();
            }
        }
    }
}
