package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import java.util.function.Supplier;
import org.jspecify.annotations.Nullable;

/**
 * The cancellation scope of one call or background task. Stopping a job fails all futures that it awaits, so dependent
 * stages unwind as after any other failure. Confined to the client's event loop.
 */
final class Job {
    /** What a job does. It is begun on the loop. */
    interface Work<T> {
        CompletableFuture<T> run(Job job);

        default <U> Work<U> map(Function<T, U> change) {
            return job -> run(job).thenApply(change);
        }
    }

    final Listeners listeners;
    private final Loop loop;
    private final List<CompletableFuture<?>> waits = new ArrayList<>(2);
    private @Nullable KvException stopped;

    Job(Loop loop, Listeners listeners) {
        this.listeners = listeners;
        this.loop = loop;
    }

    void stop(KvException why) {
        if (stopped == null) {
            stopped = why;
            List.copyOf(waits).forEach(wait -> wait.completeExceptionally(why));
        }
    }

    boolean isStopped() {
        return stopped != null;
    }

    /** Has a future that nobody else waits for fail when the job is stopped. */
    <T> CompletableFuture<T> own(CompletableFuture<T> wait) {
        if (stopped != null) {
            wait.completeExceptionally(stopped);
        } else if (!wait.isDone()) {
            waits.add(wait);
            Futures.whenEnded(wait, () -> waits.removeIf(CompletableFuture::isDone));
        }
        return wait;
    }

    /** The same, and it fails when its time is up. */
    <T> CompletableFuture<T> own(CompletableFuture<T> wait, Deadline deadline, Supplier<? extends Throwable> late) {
        if (!own(wait).isDone()) {
            Futures.whenEnded(wait, loop.schedule(deadline.remaining(), () -> wait.completeExceptionally(late.get())));
        }
        return wait;
    }

    /** Waits for what others wait for as well, and what goes on without this job. */
    <T> CompletableFuture<T> share(CompletableFuture<T> shared, Deadline deadline, Supplier<? extends Throwable> late) {
        return own(shared.copy(), deadline, late);
    }

    /** Runs work in a child job, which stops with this job but can also be stopped alone. */
    <T> CompletableFuture<T> nested(Work<T> work) {
        return nested(listeners, work);
    }

    /** Like {@link #nested(Work)}, but reports the child's requests to other listeners. */
    <T> CompletableFuture<T> nested(Listeners others, Work<T> work) {
        Job child = new Job(loop, others);
        CompletableFuture<Boolean> link = own(new CompletableFuture<>());
        Futures.then(link, ended -> {}, error -> child.stop(requireNonNull(stopped)));
        return Futures.attempt(() -> work.run(child)).whenComplete((value, error) -> link.complete(true));
    }

    /** Runs a wait in a child job, and returns empty if it takes longer than {@code nanos}. */
    <T> CompletableFuture<Optional<T>> within(long nanos, Work<Optional<T>> wait) {
        return nested(child -> {
            CompletableFuture<Optional<T>> result = wait.run(child);
            Futures.whenEnded(result, loop.schedule(nanos, () -> child.stop(KvException.cancelled())));
            return Futures.recover(
                    result,
                    KvException.Interrupted.class,
                    error -> isStopped() ? failedFuture(error) : completedFuture(Optional.empty()));
        });
    }

    /** Gives nothing, as a step does after which {@link #repeat} goes on. */
    <T> CompletableFuture<Optional<T>> sleep(long nanos) {
        CompletableFuture<Optional<T>> wait = new CompletableFuture<>();
        Futures.whenEnded(wait, loop.schedule(nanos, () -> wait.complete(Optional.empty())));
        return own(wait);
    }

    /** Takes steps until one gives something. */
    <T> CompletableFuture<T> repeat(Supplier<CompletableFuture<Optional<T>>> step) {
        return Futures.repeat(loop, () -> stopped == null ? step.get() : failedFuture(stopped));
    }
}
