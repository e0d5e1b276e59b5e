package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/** An asynchronous {@link Transaction}. The function's stage must not complete before all its reads have. */
public final class AsyncTransaction implements Puts<AsyncTransaction>, Adds<AsyncTransaction> {
    final Run run;

    /** Captured from the transaction's caller, because the function runs on another thread. */
    private final Listeners listeners;

    private AsyncTransaction(Run run, Listeners listeners) {
        this.run = run;
        this.listeners = listeners;
    }

    <T> CompletableFuture<T> start(Job.Work<T> read) {
        return run.requests.jobs().start(job -> job.nested(listeners, read));
    }

    /** See {@link Transaction#get(Bytes)}. */
    public CompletableFuture<Optional<Entry>> get(Bytes key) {
        return start(run.get(key));
    }

    public CompletableFuture<Optional<Entry>> get(String key) {
        return get(Bytes.of(key));
    }

    /** See {@link Transaction#scan}. */
    public CompletableFuture<List<Entry>> scan(Scan scan) {
        return start(run.scan(scan));
    }

    @Override
    public AsyncTransaction put(Bytes key, Bytes value, Expiry expiry) {
        run.write(key, Optional.of(requireNonNull(value, "value")), expiry);
        return this;
    }

    /**
     * See {@link Transaction#putKeepingTtl(Bytes, Bytes)}. The future must complete before the function's stage does,
     * or the transaction fails.
     */
    public CompletableFuture<AsyncTransaction> putKeepingTtl(Bytes key, Bytes value) {
        return start(run.putKeepingTtl(key, value).map(written -> this));
    }

    public CompletableFuture<AsyncTransaction> putKeepingTtl(String key, Bytes value) {
        return putKeepingTtl(Bytes.of(key), value);
    }

    public CompletableFuture<AsyncTransaction> putKeepingTtl(String key, String value) {
        return putKeepingTtl(key, Bytes.of(value));
    }

    @Override
    public AsyncTransaction add(Bytes key, long delta, long min, long max, Expiry expiry) {
        run.add(key, delta, min, max, expiry);
        return this;
    }

    /** See {@link Transaction#require}. */
    public AsyncTransaction require(Condition condition) {
        run.require(condition);
        return this;
    }

    public AsyncTransaction delete(Bytes key) {
        run.write(key, Optional.empty(), Expiry.NEVER);
        return this;
    }

    public AsyncTransaction delete(String key) {
        return delete(Bytes.of(key));
    }

    static <T extends @Nullable Object> Job.Work<Committed<T>> run(
            Requests requests, Function<AsyncTransaction, ? extends CompletionStage<T>> body) {
        requireNonNull(body, "body");
        AtomicReference<Run> current = new AtomicReference<>(Run.first(requests));
        return job -> {
            CompletableFuture<Committed<T>> done = job.repeat(() -> {
                Run run = requireNonNull(current.get());
                return once(job, run, body)
                        .thenCompose(committed -> committed.isPresent()
                                ? completedFuture(committed)
                                : run.again(job).thenApply(next -> {
                                    current.set(next);
                                    return Optional.empty();
                                }));
            });
            Futures.whenEnded(done, () -> requireNonNull(current.get()).end());
            return done;
        };
    }

    /** Empty if it is to run again. The function runs where callbacks do, and is given up when the time is over. */
    private static <T extends @Nullable Object> CompletableFuture<Optional<Committed<T>>> once(
            Job job, Run run, Function<AsyncTransaction, ? extends CompletionStage<T>> body) {
        Jobs jobs = run.requests.jobs();
        CompletableFuture<Job.Work<Optional<Committed<T>>>> rest = new CompletableFuture<>();
        Consumer<Job.Work<Optional<Committed<T>>>> goOn = work -> jobs.loop.execute(() -> rest.complete(work));
        CompletableFuture<T> ran =
                completedFuture(new AsyncTransaction(run, job.listeners)).thenComposeAsync(body, jobs::callBack);
        Futures.then(
                ran,
                value -> goOn.accept(own ->
                        run.commit(own).thenApply(version -> version.map(at -> new Committed<>(value, at)))),
                error -> goOn.accept(own -> run.tells(own, error)
                        .thenCompose(tells -> tells ? failedFuture(error) : completedFuture(Optional.empty()))));
        return job.own(rest, run.requests.deadline(), run::late).thenCompose(work -> work.run(job));
    }
}
