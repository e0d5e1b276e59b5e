package kv.client;

import static java.util.concurrent.CompletableFuture.failedFuture;

import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.ForkJoinWorkerThread;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/**
 * Bridges callers' threads and the event loop. Starts jobs, delivers their results, and stops them when a future is
 * cancelled, a thread is interrupted or the client is closed.
 */
final class Jobs {
    /** How long closing waits for the deletion of abandoned lock claims and leases. */
    private static final long RELEASE_TIMEOUT_AT_CLOSE = TimeUnit.SECONDS.toNanos(1);

    final Loop loop = new Loop();

    /** Where futures are completed, and so where what depends on them runs. */
    private final Executor callbacks;

    private final @Nullable ForkJoinPool ownCallbacks;
    private final Listeners listeners;
    private final Set<Job> running = new HashSet<>();
    private final List<CompletableFuture<?>> releases = new ArrayList<>();
    private final CompletableFuture<Boolean> stopped = new CompletableFuture<>();
    private boolean isStopping;

    Jobs(@Nullable Executor callbacks, Listeners listeners) {
        this.listeners = listeners;
        if (callbacks == null) {
            // Such a pool adds a thread for each one that waits for a future, so callbacks may call the blocking
            // client.
            int threads = Math.max(2, Runtime.getRuntime().availableProcessors());
            ownCallbacks = new ForkJoinPool(threads, Jobs::callbackThread, null, true);
            this.callbacks = ownCallbacks;
        } else {
            ownCallbacks = null;
            this.callbacks = callbacks;
        }
    }

    private static ForkJoinWorkerThread callbackThread(ForkJoinPool pool) {
        ForkJoinWorkerThread thread = ForkJoinPool.defaultForkJoinWorkerThreadFactory.newThread(pool);
        thread.setName("kv-client-callback");
        thread.setDaemon(true);
        return thread;
    }

    /** For the asynchronous client. Whoever completes the future from outside, as cancel and orTimeout do, ends the job. */
    <T> CompletableFuture<T> start(Job.Work<T> work) {
        return start(work, value -> {});
    }

    /** The same; {@code unwanted} gets a result that came too late, to give back what it holds. */
    <T> CompletableFuture<T> start(Job.Work<T> work, Consumer<T> unwanted) {
        Job job = new Job(loop, listeners.capture());
        CompletableFuture<T> result = new CompletableFuture<>();
        AtomicBoolean hasEnded = new AtomicBoolean();
        Consumer<Runnable> tell = telling -> {
            hasEnded.set(true);
            callBack(telling);
        };
        Consumer<T> done = value -> tell.accept(() -> {
            if (!result.complete(value)) {
                unwanted.accept(value);
            }
        });
        if (!loop.offer(() -> run(job, work, done, error -> tell.accept(() -> result.completeExceptionally(error))))) {
            return failedFuture(KvException.closed());
        }
        Futures.whenEnded(result, () -> {
            if (!hasEnded.get()) {
                cancel(job);
            }
        });
        return result;
    }

    /** For the blocking client. A job that is interrupted still tells how far it came, which takes the loop a moment. */
    <T> T await(Job.Work<T> work) {
        refuseLoop();
        if (Thread.currentThread().isInterrupted()) {
            throw KvException.cancelled();
        }
        Job job = new Job(loop, listeners.capture());
        CompletableFuture<T> result = new CompletableFuture<>();
        if (!loop.offer(() -> run(job, work, result::complete, result::completeExceptionally))) {
            throw KvException.closed();
        }
        try {
            return result.get();
        } catch (ExecutionException failed) {
            return join(result);
        } catch (InterruptedException interrupted) {
            cancel(job);
            Thread.currentThread().interrupt();
            return join(result);
        }
    }

    private static <T> T join(CompletableFuture<T> result) {
        try {
            return result.join();
        } catch (CompletionException failed) {
            if (failed.getCause() instanceof KvException error) {
                // A new exception has the stack of the caller instead of that of the loop.
                throw error.with(error.outcome());
            }
            throw failed;
        }
    }

    void refuseLoop() {
        if (loop.isCurrent()) {
            throw new IllegalStateException(
                    "this call would block the client's own thread: give the client an executor with threads of its"
                            + " own");
        }
    }

    /** From any thread: does something that nobody waits for, and that may fail. On the loop it begins at once. */
    <T> Job background(Job.Work<T> work) {
        Job job = new Job(loop, listeners);
        Executor where = loop.isCurrent() ? Runnable::run : loop;
        where.execute(() -> run(job, work, value -> {}, error -> {}));
        return job;
    }

    /** From any thread: deletes a lock claim or lease in the background. Closing waits for the deletion. */
    <T> void release(Job.Work<T> deletion) {
        background(job -> {
            CompletableFuture<T> deleted = deletion.run(job);
            releases.add(deleted);
            Futures.whenEnded(deleted, () -> releases.removeIf(CompletableFuture::isDone));
            return deleted;
        });
    }

    /** On the loop: begins something that several jobs may wait for. */
    <T> CompletableFuture<T> shared(Job.Work<T> work) {
        CompletableFuture<T> result = new CompletableFuture<>();
        run(new Job(loop, listeners), work, result::complete, result::completeExceptionally);
        return result;
    }

    void cancel(Job job) {
        loop.execute(() -> job.stop(KvException.cancelled()));
    }

    private <T> void run(Job job, Job.Work<T> work, Consumer<T> done, Consumer<Throwable> failed) {
        if (isStopping) {
            failed.accept(KvException.closed());
            return;
        }
        running.add(job);
        Futures.then(
                Futures.attempt(() -> work.run(job)),
                value -> {
                    done.accept(value);
                    ended(job);
                },
                error -> {
                    failed.accept(error);
                    ended(job);
                });
    }

    private void ended(Job job) {
        running.remove(job);
        if (isStopping && running.isEmpty()) {
            stopped.complete(true);
        }
    }

    /** Runs code of the caller. */
    void callBack(Runnable task) {
        try {
            callbacks.execute(task);
        } catch (RejectedExecutionException full) {
            // A future that is never completed would be worse than one completed on another pool.
            ForkJoinPool.commonPool().execute(task);
        }
    }

    /** On the loop: lets pending releases finish, then stops all jobs and takes no more; done once all have ended. */
    CompletableFuture<Boolean> stopAfterReleases() {
        CompletableFuture<Void> released = CompletableFuture.allOf(releases.toArray(CompletableFuture<?>[]::new));
        Futures.whenEnded(released, loop.schedule(RELEASE_TIMEOUT_AT_CLOSE, () -> released.complete(null)));
        Futures.whenEnded(released, this::stop);
        return stopped;
    }

    private void stop() {
        isStopping = true;
        List.copyOf(running).forEach(job -> job.stop(KvException.closed()));
        if (running.isEmpty()) {
            stopped.complete(true);
        }
    }

    /** Lets the threads end. Callbacks are not waited for: one of them may be what closes the client. */
    void close() {
        if (ownCallbacks != null) {
            loop.execute(ownCallbacks::shutdown);
        }
        loop.close();
    }
}
