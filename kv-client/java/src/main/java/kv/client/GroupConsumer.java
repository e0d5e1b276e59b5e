package kv.client;

import java.time.Duration;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * A member of a consumer group. The members share the changes of a prefix, and the cluster stores their progress. It is
 * thread-safe; concurrent callers receive different partitions.
 */
public final class GroupConsumer implements AutoCloseable {
    private final Membership member;
    private final Jobs jobs;

    GroupConsumer(Membership member) {
        this.member = member;
        this.jobs = member.requests.jobs();
    }

    /**
     * Waits for changes in one of this member's partitions. Returns empty once the member has left. If a partition cannot
     * be read, the call throws its error and may be repeated: the other partitions continue. The reason is {@code
     * NOT_FOUND} if the group was deleted, and {@code REFUSED} if it was created again with another definition.
     *
     * @throws KvException.PositionCollected if the group has fallen behind the keyspace's retention, and must be
     *     {@linkplain Keyspace#resetConsumer reset}
     */
    public Optional<Delivery> next() {
        return jobs.await(member.queue::take);
    }

    /** Like {@link #next()}, but also returns empty if no changes arrive within {@code timeout}. */
    public Optional<Delivery> next(Duration timeout) {
        long nanos = Durations.positive("timeout", timeout).toNanos();
        return jobs.await(job -> job.within(nanos, member.queue::take));
    }

    /** The asynchronous form of {@link #next()}. Cancelling the future loses no changes. */
    public CompletableFuture<Optional<Delivery>> nextAsync() {
        return jobs.start(member.queue::take, unwanted -> unwanted.ifPresent(Delivery::takeBack));
    }

    /** Leaves the group and waits until the partitions are released. Unacknowledged changes go to other members. */
    public void leave() {
        // An interrupted thread does not wait, but must still leave.
        abandon();
        jobs.await(member::leave);
    }

    public CompletableFuture<Void> leaveAsync() {
        return jobs.start(member::leave).thenAccept(left -> {});
    }

    void abandon() {
        jobs.release(member::leave);
    }

    /** Leaves the group and ignores errors. */
    @Override
    public void close() {
        try {
            leave();
        } catch (KvException interruptedOrClosed) {
            // The member leaves in the background, or its locks expire.
        }
    }
}
