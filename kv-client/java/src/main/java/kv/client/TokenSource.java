package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import org.jspecify.annotations.Nullable;

/**
 * Caches the token of a token file or provider. Login tokens are in {@link Login}. Confined to the client's event loop.
 * Each load runs on a dedicated thread.
 *
 * <p>Concurrent callers share one load. Once a load has succeeded there is always a token, and a call waits for a load
 * only after a node has refused its token. Tokens never appear in messages.
 */
final class TokenSource {
    /** How long the result of a load is cached. */
    static final Duration MAX_AGE = Duration.ofSeconds(10);

    static final Duration LOAD_TIMEOUT = Duration.ofSeconds(10);

    /**
     * How many refused tokens in a row are replaced before the refusal is reported. A provider may issue a new token on
     * each call; if nodes refuse those too, more retries would only hide the reason.
     */
    private static final int REPLACEMENTS_MAX = 3;

    /** A provider that hangs may ignore its interrupt, so this bounds the threads that are left behind. */
    private static final int THREADS_MAX = 16;

    private final Loop loop;
    private final TokenLoader loader;
    private final Duration maxAge;
    private final Duration loadTimeout;
    private final List<Thread> threads = new ArrayList<>();
    private String token = "";
    private long staleAt;

    /** Loads in a row that replaced a refused token, since a node last accepted one. */
    private int replacements;

    /** Gives the error, or an empty text if the load succeeded. */
    private @Nullable CompletableFuture<String> loading;

    private boolean isLoadAfterRefusal;

    TokenSource(Loop loop, TokenLoader loader, Duration maxAge, Duration loadTimeout) {
        this.loop = loop;
        this.loader = loader;
        this.maxAge = maxAge;
        this.loadTimeout = loadTimeout;
    }

    /** Done once there is a token. Fails with a {@link Miss}. */
    CompletableFuture<Boolean> awaitFirst(Job job, Deadline deadline) {
        if (!token.isEmpty()) {
            return completedFuture(true);
        }
        return job.share(joinLoad(), deadline, () -> late(""))
                .thenCompose(error -> error.isEmpty()
                        ? completedFuture(true)
                        : failedFuture(Refusal.foreseen("UNAUTHENTICATED", error)));
    }

    /** The cached token, without waiting. Starts a load if it is stale. */
    String current() {
        if (loading == null && System.nanoTime() - staleAt > 0) {
            var _ = joinLoad();
        }
        return token;
    }

    /** Notes that a node has accepted a token. */
    void accepted() {
        replacements = 0;
    }

    /** Gives a silence if the request is to be sent again, or else the refusal and why there is no other token. */
    CompletableFuture<Miss> refused(String sent, Miss refusal) {
        Miss again = new Silence(Silence.Kind.LOST, refusal.why() + "; retrying with a new token", false);
        if (!sent.equals(token)) {
            return completedFuture(again);
        }
        isLoadAfterRefusal |= loading == null;
        boolean isPeriodic = !isLoadAfterRefusal;
        return joinLoad().thenCompose(error -> {
            if (isPeriodic && error.isEmpty()) {
                // A load that began before the refusal may have missed the new token.
                return refused(sent, refusal);
            }
            if (!sent.equals(token)) {
                return completedFuture(replacements <= REPLACEMENTS_MAX ? again : refusal);
            }
            String cause = error.isEmpty() ? loader.name + " has no other token" : error;
            return completedFuture(Refusal.foreseen("UNAUTHENTICATED", refusal.why() + "; " + cause));
        });
    }

    /** The failure of an attempt whose time ends while it waits for {@link #refused}. */
    Silence late(Miss refusal) {
        return late(refusal.why() + "; ");
    }

    private Silence late(String prefix) {
        return new Silence(Silence.Kind.TIMED_OUT, prefix + loader.name + " has not returned a token yet", false);
    }

    void close() {
        threads.forEach(Thread::interrupt);
    }

    private CompletableFuture<String> joinLoad() {
        if (loading != null) {
            return loading;
        }
        CompletableFuture<String> load = new CompletableFuture<>();
        loading = load;
        Thread thread = new Thread(() -> run(load), "kv-client-token");
        thread.setDaemon(true);
        Futures.whenEnded(load, loop.schedule(loadTimeout.toNanos(), () -> {
            thread.interrupt();
            finish(load, token, "no response within " + Durations.words(loadTimeout));
        }));
        threads.removeIf(earlier -> !earlier.isAlive());
        if (threads.size() < THREADS_MAX) {
            threads.add(thread);
            thread.start();
        }
        return load;
    }

    /** Not on the loop. */
    private void run(CompletableFuture<String> load) {
        try {
            String loaded = loader.load();
            loop.execute(() -> finish(load, loaded, ""));
        } catch (TokenLoader.Failed failed) {
            loop.execute(() -> finish(load, token, String.valueOf(failed.getMessage())));
        }
    }

    private void finish(CompletableFuture<String> load, String next, String cause) {
        if (load.isDone()) {
            return;
        }
        replacements = isLoadAfterRefusal && !next.equals(token) ? replacements + 1 : 0;
        token = next;
        staleAt = System.nanoTime() + maxAge.toNanos();
        loading = null;
        isLoadAfterRefusal = false;
        String error = cause.isEmpty() ? "" : "cannot load the token from " + loader.name + ": " + cause;
        load.complete(token.isEmpty() ? error : error.replace(token, "[token]"));
    }
}
