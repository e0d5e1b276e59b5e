package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicReference;

/**
 * Delivers the changes of one locked partition of a consumer group. It ends when its job is stopped, its lock is lost,
 * or reading must restart from the stored position. Confined to the client's event loop.
 *
 * <p>Invariants: a delivery follows only after the previous one is acknowledged; unless the member leaves or is stale,
 * the reader does not end while the application holds a delivery.
 */
final class PartitionReader implements Job.Work<Boolean> {
    /** An idle partition stores its position this often, so that the position is not compacted. */
    private static final Duration IDLE_CHECKPOINT_INTERVAL = Duration.ofSeconds(10);

    /** The wait for a further commit of a delivery: enough to decode one that has already arrived. */
    private static final Duration GATHER_TIMEOUT = Duration.ofMillis(1);

    /** The size after which no commit is added to a delivery. */
    private static final int DELIVERY_BYTES_MAX = 1 << 20;

    final Requests requests;
    final int partition;
    final Lock lock;
    private final Membership member;

    PartitionReader(Membership member, int partition, Lock lock) {
        this.requests = member.requests;
        this.member = member;
        this.partition = partition;
        this.lock = lock;
    }

    @Override
    public CompletableFuture<Boolean> run(Job job) {
        Futures.whenEnded(lock.lost(), () -> requests.jobs().cancel(job));
        // Rewriting the position changes its version, which fences off the previous reader.
        // Later writes depend on that version, and so on the definition.
        Batch guards = new Batch().require(lock.guard()).require(member.group.isDefined());
        return load(job)
                .thenCompose(found -> store(job, found, found.position(), guards))
                .thenCompose(fenced -> fenced.isPresent() ? read(job, fenced.get()) : member.verify(job));
    }

    private CompletableFuture<Checkpoint> load(Job job) {
        return requests.get(member.group.positionKey(partition))
                .run(job)
                .thenCompose(found -> found.isPresent()
                        ? completedFuture(Checkpoint.of(found.get()))
                        : member.verify(job).thenCompose(verified -> failedFuture(member.group.deleted())));
    }

    private CompletableFuture<Optional<Checkpoint>> store(Job job, Checkpoint stored, Position next, Batch guards) {
        return requests.write(stored.advance(guards, next)).run(job).thenApply(result -> stored.advanced(result, next));
    }

    private CompletableFuture<Boolean> read(Job job, Checkpoint first) {
        AtomicReference<Checkpoint> stored = new AtomicReference<>(first);
        Watch watch = member.group.watch(partition, first.position());
        return Watching.start(requests, watch).run(job).thenCompose(changes -> {
            CompletableFuture<Boolean> ended = job.repeat(
                    () -> step(job, changes, requireNonNull(stored.get())).thenApply(next -> {
                        next.ifPresent(stored::set);
                        return next.isPresent() ? Optional.empty() : Optional.of(true);
                    }));
            Futures.whenEnded(ended, changes::close);
            return ended;
        });
    }

    /** Returns the checkpoint after one delivery or idle interval, or empty if the changes must be read again. */
    private CompletableFuture<Optional<Checkpoint>> step(Job job, Watching changes, Checkpoint stored) {
        Gathering gathering = new Gathering();
        return job.repeat(() -> gathering.step(job, changes)).thenCompose(events -> {
            Position position = changes.unread.taken();
            if (!events.isEmpty()) {
                int attempt = member.redeliveries.attempt(partition, stored.position());
                return deliver(job, new Delivery(this, events, stored, position, attempt));
            }
            return position.equals(stored.position())
                    ? completedFuture(Optional.of(stored))
                    : store(job, stored, position, new Batch());
        });
    }

    private CompletableFuture<Optional<Checkpoint>> deliver(Job job, Delivery delivery) {
        return member.queue
                .offer(job, completedFuture(delivery))
                .thenCompose(taken -> member.whileActive(delivery.settled))
                .thenCompose(acknowledged ->
                        acknowledged.isPresent() ? completedFuture(acknowledged) : closed(job, delivery));
    }

    /** Finds out whether a transaction, or a write whose response was lost, has acknowledged a closed delivery. */
    private CompletableFuture<Optional<Checkpoint>> closed(Job job, Delivery delivery) {
        if (!delivery.wasReceived()) {
            return completedFuture(Optional.empty());
        }
        Position before = delivery.before.position();
        member.redeliveries.released(partition, before);
        return load(job).thenCompose(now -> {
            if (now.position().equals(delivery.after)) {
                return member.verify(job).thenApply(verified -> Optional.of(now));
            }
            return now.position().equals(before)
                    ? job.sleep(Redeliveries.backoff(delivery.attempt()).toNanos())
                    : completedFuture(Optional.empty());
        });
    }

    /** Collects the events of the next delivery, or none when an idle checkpoint is due. */
    private final class Gathering {
        private final List<Event> events = new ArrayList<>();
        private Deadline deadline = Deadline.after(IDLE_CHECKPOINT_INTERVAL);
        private long bytes;

        CompletableFuture<Optional<List<Event>>> step(Job job, Watching changes) {
            return job.within(deadline.remaining(), changes::peek).thenApply(commit -> {
                if (commit.isEmpty()) {
                    return Optional.of(events);
                }
                changes.unread.take();
                ConsumerGroup.deliverable(commit.get().events()).forEach(this::add);
                boolean isFull = events.size() >= member.request.deliverySize() || bytes >= DELIVERY_BYTES_MAX;
                return isFull ? Optional.of(events) : Optional.empty();
            });
        }

        private void add(Event event) {
            events.add(event);
            bytes += event.key().size() + event.value().orElse(Bytes.EMPTY).size();
            deadline = Deadline.after(GATHER_TIMEOUT);
        }
    }
}
