package kv.client;

import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;

/**
 * Changes from one partition of a consumer group. The partition delivers nothing else until the delivery is
 * acknowledged or closed. Closing does not acknowledge, so use try-with-resources to have failed work redelivered.
 */
public final class Delivery implements AutoCloseable {
    /** Completed on the event loop with the new checkpoint, or with empty if the delivery was closed. */
    final CompletableFuture<Optional<Checkpoint>> settled = new CompletableFuture<>();

    final Checkpoint before;
    final Position after;

    private final PartitionReader reader;
    private final Requests requests;
    private final List<Event> events;
    private final int attempt;
    private volatile boolean wasReceived = true;

    Delivery(PartitionReader reader, List<Event> events, Checkpoint before, Position after, int attempt) {
        this.reader = reader;
        this.requests = reader.requests;
        this.events = List.copyOf(events);
        this.before = before;
        this.after = after;
        this.attempt = attempt;
    }

    /** Returns the changes, which are in order for each key. */
    public List<Event> events() {
        return events;
    }

    /** Returns the zero-based number of the partition. */
    public int partition() {
        return reader.partition;
    }

    /**
     * Returns how often this member has received the partition's first unacknowledged change, counting from 1. A
     * handler can use it to set aside a change that always fails.
     */
    public int attempt() {
        return attempt;
    }

    /** Returns false once another member may receive the changes of this partition. */
    public boolean isHeld() {
        return reader.lock.isHeld();
    }

    /**
     * Stores the position after the changes, so that they are not redelivered. Fails with the reason {@code REFUSED} if
     * the partition has moved to another member or the group was reset. A failed write closes the delivery.
     */
    public void acknowledge() {
        acknowledgeWith(new Batch());
    }

    public CompletableFuture<Void> acknowledgeAsync() {
        return acknowledgeWithAsync(new Batch()).thenAccept(result -> {});
    }

    /**
     * Acknowledges the changes atomically with a batch, so that their processing takes effect exactly once. If a
     * condition of the batch fails, nothing is written: try another batch, or close the delivery.
     *
     * <p>A delivery has about 100 changes by default, but a batch at most 64 adds: sum them first.
     */
    public WriteResult acknowledgeWith(Batch batch) {
        return requests.jobs().await(write(batch));
    }

    public CompletableFuture<WriteResult> acknowledgeWithAsync(Batch batch) {
        return requests.jobs().start(write(batch));
    }

    /** Acknowledges the changes if a transaction of the same keyspace commits. Close the delivery after it has ended. */
    public void acknowledgeIn(Transaction transaction) {
        transaction.run.requests.jobs().await(writeIn(transaction.run));
    }

    public CompletableFuture<Void> acknowledgeIn(AsyncTransaction transaction) {
        return transaction.start(writeIn(transaction.run)).thenAccept(written -> {});
    }

    /**
     * Lets the partition continue. Unacknowledged changes are redelivered after 100 ms, which doubles with each attempt
     * up to 10 s.
     */
    @Override
    public void close() {
        requests.jobs().loop.execute(() -> settled.complete(Optional.empty()));
    }

    /** Closes a delivery that has not reached the application, and so is no attempt. */
    void takeBack() {
        wasReceived = false;
        close();
    }

    boolean wasReceived() {
        return wasReceived;
    }

    private Job.Work<WriteResult> write(Batch batch) {
        int ownCondition = batch.build().getConditionsCount();
        Job.Work<WriteResult> write = requests.write(before.advance(batch, after))
                .map(result -> {
                    if (result.failedCondition() == ownCondition) {
                        throw moved();
                    }
                    return result;
                });
        return job -> write.run(job).whenComplete((result, error) -> {
            if (error != null) {
                // After a violated bound, as after a failed condition, the caller may try another batch.
                if (!(Futures.unwrap(error) instanceof KvException.OutOfBounds)) {
                    close();
                }
            } else if (result.applied()) {
                settled.complete(before.advanced(result, after));
            }
        });
    }

    private Job.Work<Boolean> writeIn(Run run) {
        String own = requests.scope().name;
        if (!run.requests.scope().name.equals(own)) {
            throw KvException.invalid("transaction", "must be in the consumer's keyspace, \"" + own + "\"");
        }
        return run.get(before.key()).map(stored -> {
            if (stored.isEmpty() || stored.get().version() != before.version()) {
                throw moved();
            }
            run.write(before.key(), Optional.of(Bytes.of(after.toBytes())), Expiry.NEVER);
            return true;
        });
    }

    private KvException moved() {
        return KvException.refused("partition " + partition() + " of the consumer moved to another member, was reset,"
                + " or is already acknowledged: continue with the next delivery");
    }
}
