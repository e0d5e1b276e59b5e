package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.jspecify.annotations.Nullable;

/**
 * Keeps a member in its consumer group, and locks the partitions that are assigned to it. All members hold one shared
 * lock, whose claims list them in join order. Confined to the client's event loop.
 *
 * <p>Invariants: members that see the same claims compute the same assignment, in every language; a member that finds
 * its group deleted or redefined is stale, and holds no lock and writes nothing until its own definition is back.
 */
final class Membership {
    private static final Duration RETRY_BACKOFF = Duration.ofSeconds(1);

    final Requests requests;
    final ConsumerRequest request;
    final ConsumerGroup group;
    final DeliveryQueue queue = new DeliveryQueue();
    final Redeliveries redeliveries = new Redeliveries();

    /** Stopped when the member leaves or the client is closed. */
    private final Job life;

    /** A child of {@link #life} that owns the readers, and is also stopped when the member becomes stale. */
    private @Nullable Job term;

    private final Map<Integer, Job> assigned = new HashMap<>();

    /** The readers and lock releases for which leaving waits. */
    private final List<CompletableFuture<Boolean>> running = new ArrayList<>();

    private final CompletableFuture<Boolean> left = new CompletableFuture<>();

    /** Null while the member is stale, and after its claim has expired. */
    private @Nullable Lock membership;

    private Membership(Requests requests, ConsumerRequest request, ConsumerGroup group, Lock membership) {
        this.requests = requests.withReads(ReadMode.LINEARIZABLE);
        this.request = request;
        this.group = group;
        this.membership = membership;
        life = requests.jobs().background(this::stay);
    }

    static Job.Work<Membership> join(Requests requests, ConsumerRequest request) {
        GroupStore store = new GroupStore(requests, requireNonNull(request, "request"));
        return job -> store.define(job)
                .thenCompose(group -> enroll(requests, request, group).run(job).thenCompose(lock -> {
                    // The group could be deleted until it had this member.
                    CompletableFuture<Membership> joined = store.staleness(job, group)
                            .thenCompose(stale -> stale.isPresent()
                                    ? failedFuture(stale.get())
                                    : completedFuture(new Membership(requests, request, group, lock)));
                    Futures.then(joined, member -> {}, error -> lock.kept.abandon());
                    return joined;
                }));
    }

    private static Job.Work<Lock> enroll(Requests requests, ConsumerRequest request, ConsumerGroup group) {
        return Locking.claim(requests, request.lock(LockMode.SHARED), group.membersKey())
                .map(claim -> claim.lock);
    }

    /** Completes once all locks have been released. The release continues if the job is stopped. */
    CompletableFuture<Boolean> leave(Job job) {
        queue.close();
        life.stop(KvException.cancelled());
        return job.own(left.copy());
    }

    /** Waits for the application, until the member leaves or becomes stale. */
    <T> CompletableFuture<T> whileActive(CompletableFuture<T> wait) {
        return requireNonNull(term).own(wait);
    }

    /** Reads the group's definition. Unless it is this member's, makes the member stale and fails. */
    CompletableFuture<Boolean> verify(Job job) {
        return new GroupStore(requests, request).staleness(job, group).thenApply(stale -> {
            if (stale.isPresent()) {
                withdraw();
                throw stale.get();
            }
            return true;
        });
    }

    /** Stops the readers, and releases all locks. */
    private void withdraw() {
        if (membership != null) {
            track(release(membership));
            membership = null;
        }
        assigned.clear();
        requireNonNull(term).stop(KvException.cancelled());
    }

    private void track(CompletableFuture<Boolean> task) {
        running.removeIf(CompletableFuture::isDone);
        running.add(task);
    }

    private CompletableFuture<Boolean> stay(Job job) {
        Futures.whenEnded(untilStopped(job, own -> own.nested(this::serve)), () -> {
            withdraw();
            Futures.whenEnded(Futures.all(running), () -> left.complete(true));
        });
        return left;
    }

    /** Runs one term. That of a stale member fails at once, which reports the error to the application. */
    private CompletableFuture<Boolean> serve(Job job) {
        term = job;
        CompletableFuture<Boolean> ready = membership == null ? verify(job) : completedFuture(true);
        return ready.thenCompose(verified -> untilStopped(job, this::follow));
    }

    /** Rejoins if necessary, and updates the assignment until the membership expires. */
    private CompletableFuture<Boolean> follow(Job job) {
        CompletableFuture<Lock> enrolled = membership == null ? rejoin(job) : completedFuture(membership);
        return enrolled.thenCompose(lock -> verify(job)
                        .thenCompose(verified -> ClaimFeed.until(
                                        requests,
                                        group.membersKey(),
                                        event -> true,
                                        claims -> assign(job, lock, claims))
                                .run(job)))
                .thenApply(expired -> {
                    membership = null;
                    return true;
                });
    }

    private CompletableFuture<Lock> rejoin(Job job) {
        return verify(job)
                .thenCompose(verified -> enroll(requests, request, group).run(job))
                .thenApply(rejoined -> membership = rejoined);
    }

    /** Starts and stops readers for this member's contiguous share. Returns a value if its claim is gone. */
    private Optional<Boolean> assign(Job job, Lock own, List<Entry> claims) {
        int index = Claim.read(claims).stream().map(Claim::token).toList().indexOf(own.token());
        for (int partition = 0; partition < group.partitions(); partition++) {
            boolean isOwn = partition * claims.size() / group.partitions() == index;
            if (isOwn && !assigned.containsKey(partition)) {
                startReader(job, partition);
            } else if (!isOwn && assigned.containsKey(partition)) {
                assigned.remove(partition).stop(KvException.cancelled());
            }
        }
        return index < 0 ? Optional.of(true) : Optional.empty();
    }

    private void startReader(Job parent, int partition) {
        track(parent.nested(job -> {
            assigned.put(partition, job);
            return untilStopped(job, own -> hold(own, partition));
        }));
    }

    /** Locks a partition, reads it until reading must restart from the stored position, and releases it. */
    private CompletableFuture<Boolean> hold(Job job, int partition) {
        Job.Work<Locking> queueing =
                Locking.claim(requests, request.lock(LockMode.EXCLUSIVE), group.readerKey(partition));
        // A cancelled write could be applied after its withdrawal, and would then block the partition for a whole TTL.
        return requests.jobs().shared(queueing).thenCompose(claim -> {
            CompletableFuture<Boolean> held = Futures.recover(
                    claim.turn().run(job),
                    KvException.class,
                    error -> error.reason().equals("NOT_FOUND") ? completedFuture(false) : failedFuture(error));
            CompletableFuture<Boolean> read = held.thenCompose(holds ->
                    holds ? job.nested(new PartitionReader(this, partition, claim.lock)) : completedFuture(false));
            return read.exceptionally(error -> false)
                    .thenCompose(ended -> release(claim.lock))
                    .thenCompose(released -> read);
        });
    }

    /** If the release fails, the lock expires. */
    private CompletableFuture<Boolean> release(Lock lock) {
        return requests.jobs().shared(lock.kept.ending()).exceptionally(error -> false);
    }

    private <T> CompletableFuture<Boolean> untilStopped(Job job, Job.Work<T> step) {
        return job.repeat(() -> Futures.recover(
                step.run(job).thenApply(any -> Optional.<Boolean>empty()),
                KvException.class,
                error -> backOff(job, error)));
    }

    /** Pauses after a failed step. Meanwhile it offers the error to the application, unless the error is transient. */
    private CompletableFuture<Optional<Boolean>> backOff(Job job, KvException error) {
        if (job.isStopped() || error instanceof KvException.Interrupted || error instanceof KvException.Closed) {
            return completedFuture(Optional.empty());
        }
        Log.warn("a step of consumer " + group.name() + " failed and will be retried", error);
        Deadline retry = Deadline.after(RETRY_BACKOFF);
        if (error instanceof KvException.DeadlineExceeded) {
            return job.sleep(retry.remaining());
        }
        return job.within(
                        retry.remaining(),
                        offering -> queue.offer(offering, failedFuture(error)).thenApply(Optional::of))
                .thenCompose(offered -> job.sleep(retry.remaining()));
    }
}
