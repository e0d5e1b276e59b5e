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

/**
 * Keeps a member in its consumer group, and locks the partitions that are assigned to it. All members hold one shared
 * lock, whose claims list them in join order. Confined to the client's event loop.
 *
 * <p>Invariant: members that see the same claims compute the same assignment, in every language.
 */
final class Membership {
    private static final Duration RETRY_BACKOFF = Duration.ofSeconds(1);

    final Requests requests;
    final ConsumerRequest request;
    final ConsumerGroup group;
    final DeliveryQueue queue = new DeliveryQueue();

    /** Stopped when the member leaves or the client is closed. */
    final Job life;

    private final Map<Integer, Job> assigned = new HashMap<>();
    private final List<CompletableFuture<Boolean>> readers = new ArrayList<>();
    private final CompletableFuture<Boolean> left = new CompletableFuture<>();
    private Lock membership;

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
                .thenCompose(group -> enroll(requests, request, group)
                        .run(job)
                        .thenApply(lock -> new Membership(requests, request, group, lock)));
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

    private CompletableFuture<Boolean> stay(Job job) {
        Futures.whenEnded(
                untilStopped(job, this::follow),
                () -> Futures.whenEnded(
                        CompletableFuture.allOf(release(membership), Futures.all(readers)), () -> left.complete(true)));
        return left;
    }

    /** Updates the assignment until the membership expires, and then rejoins. */
    private CompletableFuture<Lock> follow(Job job) {
        return ClaimFeed.until(requests, group.membersKey(), event -> true, this::assign)
                .run(job)
                .thenCompose(expired -> enroll(requests, request, group).run(job))
                .thenApply(rejoined -> membership = rejoined);
    }

    /** Starts and stops readers for this member's contiguous share. Returns a value if its claim is gone. */
    private Optional<Boolean> assign(List<Entry> claims) {
        int index = Claim.read(claims).stream().map(Claim::token).toList().indexOf(membership.token());
        for (int partition = 0; partition < group.partitions(); partition++) {
            boolean isOwn = partition * claims.size() / group.partitions() == index;
            if (isOwn && !assigned.containsKey(partition)) {
                startReader(partition);
            } else if (!isOwn && assigned.containsKey(partition)) {
                assigned.remove(partition).stop(KvException.cancelled());
            }
        }
        return index < 0 ? Optional.of(true) : Optional.empty();
    }

    private void startReader(int partition) {
        readers.removeIf(CompletableFuture::isDone);
        readers.add(life.nested(job -> {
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
