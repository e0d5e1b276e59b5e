package kv.driver;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import com.google.gson.JsonObject;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import kv.client.AsyncKeyspace;
import kv.client.AsyncTransaction;
import org.jspecify.annotations.Nullable;

/** An interactive transaction, whose function waits for the driver's "end" command. */
final class Steered {
    private static final class CallersError extends RuntimeException {
        private static final long serialVersionUID = 1;
    }

    private volatile @Nullable AsyncTransaction current;
    private volatile CompletableFuture<Boolean> ending = new CompletableFuture<>();

    /** What the request that waits is answered: that the function runs, or how all ended. */
    private CompletableFuture<JsonObject> state = new CompletableFuture<>();

    private CompletableFuture<JsonObject> outcome = new CompletableFuture<>();

    synchronized CompletableFuture<JsonObject> begin(AsyncKeyspace keyspace) {
        outcome = keyspace.versionedTransaction(this::run)
                .thenApply(done -> Fields.answer("state", "committed", "version", done.version()))
                .exceptionallyCompose(error -> error.getCause() instanceof CallersError
                        ? completedFuture(Fields.answer("state", "failed"))
                        : failedFuture(error));
        return state.applyToEither(outcome, Function.identity());
    }

    private synchronized CompletableFuture<Boolean> run(AsyncTransaction transaction) {
        current = transaction;
        ending = new CompletableFuture<>();
        state.complete(Fields.answer("state", "running"));
        return ending;
    }

    AsyncTransaction transaction() {
        return requireNonNull(current);
    }

    synchronized CompletableFuture<JsonObject> end(boolean fails) {
        state = new CompletableFuture<>();
        if (fails) {
            ending.completeExceptionally(new CallersError());
        } else {
            ending.complete(true);
        }
        return state.applyToEither(outcome, Function.identity());
    }
}
