package kv.client;

import static java.util.concurrent.CompletableFuture.failedFuture;

import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CompletionStage;
import java.util.concurrent.Executor;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.function.Supplier;

/** Combinators for futures that the JDK lacks. */
final class Futures {
    private Futures() {}

    /** What was thrown, without the wrapping of the stages it went through. */
    static Throwable unwrap(Throwable error) {
        Throwable cause = error.getCause();
        return error instanceof CompletionException && cause != null ? cause : error;
    }

    /** Ends a chain: one of the two is called. */
    static <T> void then(CompletionStage<T> stage, Consumer<T> done, Consumer<Throwable> failed) {
        var _ = stage.handle((value, error) -> {
            try {
                if (error == null) {
                    done.accept(value);
                } else {
                    failed.accept(unwrap(error));
                }
            } catch (RuntimeException | Error bug) {
                report(bug);
            }
            return true;
        });
    }

    static <T> void whenEnded(CompletionStage<T> stage, Runnable ended) {
        then(stage, value -> ended.run(), error -> ended.run());
    }

    static void report(Throwable bug) {
        Thread thread = Thread.currentThread();
        thread.getUncaughtExceptionHandler().uncaughtException(thread, bug);
    }

    /** A failed future in the place of an exception. */
    static <T> CompletableFuture<T> attempt(Supplier<CompletableFuture<T>> step) {
        try {
            return step.get();
        } catch (RuntimeException error) {
            return failedFuture(error);
        }
    }

    /** Goes on otherwise after a failure of one kind. */
    static <T, E extends Throwable> CompletableFuture<T> recover(
            CompletableFuture<T> future, Class<E> kind, Function<E, CompletableFuture<T>> otherwise) {
        return future.exceptionallyCompose(error -> {
            Throwable cause = unwrap(error);
            return kind.isInstance(cause) ? otherwise.apply(kind.cast(cause)) : failedFuture(cause);
        });
    }

    /** Takes steps until one gives something. Neither the stack nor a chain of futures grows with their number. */
    static <T> CompletableFuture<T> repeat(Executor loop, Supplier<CompletableFuture<Optional<T>>> step) {
        CompletableFuture<T> result = new CompletableFuture<>();
        repeat(loop, step, result);
        return result;
    }

    private static <T> void repeat(
            Executor loop, Supplier<CompletableFuture<Optional<T>>> step, CompletableFuture<T> result) {
        Runnable again = () -> loop.execute(() -> repeat(loop, step, result));
        then(attempt(step), found -> found.ifPresentOrElse(result::complete, again), result::completeExceptionally);
    }

    static <T> CompletableFuture<Boolean> all(List<CompletableFuture<T>> futures) {
        return CompletableFuture.allOf(futures.toArray(CompletableFuture<?>[]::new))
                .thenApply(done -> true);
    }
}
