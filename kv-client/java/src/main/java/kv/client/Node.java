package kv.client;

import static java.util.concurrent.CompletableFuture.failedFuture;

import io.grpc.MethodDescriptor;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import org.jspecify.annotations.Nullable;

/**
 * The state of one node address: its circuit breaker, and at most one current connection or connection attempt.
 * Confined to the client's event loop.
 */
final class Node {
    /** Connecting takes less between neighbours. What takes longer is waited for only if nobody else can be asked. */
    static final Duration PATIENCE = Duration.ofMillis(200);

    /** A shard whose leader fails has another one before that. */
    private static final Duration TAKEOVER = Duration.ofSeconds(2);

    /** A refusal comes sooner. What fails later may have run out of time. */
    private static final Duration REFUSAL = Duration.ofSeconds(1);

    private static final String UNTRUSTED = "the server's certificate is not trusted, so the cluster may have been"
            + " replaced: connect a new client with its CA";

    enum Standing {
        UP,
        /** Nobody has waited long for it yet. */
        UNTRIED,
        /** It answered until a moment ago: whoever takes over for it can be reached as well. */
        FAILED,
        /** It was never reached, or not for long. Other nodes may reach it. */
        BEYOND
    }

    final String address;

    /** Whether the last attempt to connect was turned down, rather than running out of time or succeeding. */
    boolean refuses;

    private final Pool pool;
    private final Circuit circuit = new Circuit();

    /** Connections with an older token, which finish their calls and watches. */
    private final List<Pipeline> retired = new ArrayList<>();

    private @Nullable Pipeline pipeline;
    private boolean isUp;
    private Deadline patience = Deadline.after(Duration.ZERO);
    private Deadline takeover = Deadline.after(Duration.ZERO);
    private Deadline refusal = Deadline.after(Duration.ZERO);
    private Deadline connecting = Deadline.after(Duration.ZERO);

    /** The timeout of the next connection attempt. */
    private Duration connectTimeout;

    /** Why it was not reached last. */
    private @Nullable String trouble;

    /** The answer of another cluster's node, while that answer is the reason why the circuit is open. */
    private @Nullable Refusal mismatch;

    Node(String address, Pool pool) {
        this.address = address;
        this.pool = pool;
        this.connectTimeout = pool.connectTimeout();
    }

    /** Begins a probe where one is due, so that a node which nobody calls any more is still found alive again. */
    Standing standing() {
        if (circuit.isOpen()) {
            probe();
        } else if (isUp) {
            return Standing.UP;
        } else if (pipeline == null || !patience.isOver()) {
            return Standing.UNTRIED;
        }
        return takeover.isOver() ? Standing.BEYOND : Standing.FAILED;
    }

    boolean isAvailable() {
        probe();
        return !circuit.isOpen();
    }

    private void probe() {
        if (circuit.admit(System.nanoTime()) == Circuit.Admission.PROBE) {
            connect();
        }
    }

    /** The open stream; fails with a {@link Silence}. */
    CompletableFuture<Pipeline> pipeline(Job job, Deadline deadline) {
        if (isUp && pipeline != null && pipeline.isOutdated()) {
            retired.removeIf(Pipeline::hasEnded);
            retired.add(pipeline);
            pipeline.retire();
            ended(false, "the client has a new token");
        }
        if (isAvailable() && pipeline == null) {
            connect();
        }
        if (circuit.isOpen() || pipeline == null) {
            return job.own(failedFuture(new Silence(Silence.Kind.CIRCUIT_OPEN, String.valueOf(trouble), false)));
        }
        return isUp ? pipeline.opened : job.share(pipeline.opened, deadline, () -> Silence.timedOut(false));
    }

    /** A call beside the stream, on the same connection. */
    <Q, R> CompletableFuture<R> unary(Job job, MethodDescriptor<Q, R> method, Q request, Deadline deadline) {
        return pipeline(job, deadline).thenCompose(open -> unary(job, open, method, request, deadline));
    }

    /** The same, on a given connection. */
    static <Q, R> CompletableFuture<R> unary(
            Job job, Pipeline open, MethodDescriptor<Q, R> method, Q request, Deadline deadline) {
        var answer = job.own(Rpc.unary(open.channel, method, open.headers(), request, deadline));
        return Futures.recover(answer, Miss.class, miss -> open.refused(job, miss, deadline));
    }

    /** A node of another cluster at a known address is as good as none there. */
    Miss withoutStrangers(Miss miss) {
        if (!(miss instanceof Refusal refusal && refusal.is("CLUSTER_MISMATCH"))) {
            return miss;
        }
        String why = "the node belongs to another cluster: " + refusal.why();
        if (pipeline != null) {
            pipeline.end(true, why);
        }
        refuses = true;
        mismatch = refusal;
        return Silence.unreachable(why);
    }

    /** The {@code CLUSTER_MISMATCH} error, if the node is unavailable because it belongs to another cluster. */
    Optional<Refusal> mismatch() {
        return Optional.ofNullable(mismatch);
    }

    /** The failure for a watch, if the last attempt to connect met a certificate from an unknown CA. */
    Optional<Silence> untrusted() {
        if (trouble == null || !Rpc.isUnknownCa(trouble)) {
            return Optional.empty();
        }
        String why = "no secure connection to " + address + ": " + UNTRUSTED + " (" + trouble + ")";
        return Optional.of(Silence.unreachable(why));
    }

    private void connect() {
        refusal = Deadline.after(REFUSAL).within(pool.connectTimeout());
        connecting = Deadline.after(connectTimeout);
        Pipeline made;
        try {
            made = pool.dial(address, connectTimeout, this::ended);
        } catch (RuntimeException refused) {
            refuses = true;
            fail(String.valueOf(refused.getMessage()));
            return;
        }
        pipeline = made;
        patience = Deadline.after(PATIENCE);
        Futures.then(
                made.opened,
                open -> {
                    // Those who waited for it went first, and may have ended it.
                    if (open.equals(pipeline)) {
                        circuit.succeeded();
                        isUp = true;
                        connectTimeout = pool.connectTimeout();
                        refuses = false;
                        trouble = null;
                        mismatch = null;
                    }
                },
                error -> {});
        made.open();
    }

    private void ended(boolean failed, String why) {
        if (isUp) {
            takeover = Deadline.after(TAKEOVER);
        } else {
            refuses = !refusal.isOver();
            connectTimeout = Timeouts.nextSetup(connectTimeout, connecting.elapsed());
        }
        pipeline = null;
        isUp = false;
        if (failed) {
            fail(why);
        }
    }

    private void fail(String why) {
        circuit.failed(System.nanoTime(), ThreadLocalRandom.current().nextDouble());
        trouble = why;
        mismatch = null;
    }

    Miss silence() {
        return trouble == null ? Silence.timedOut(false) : Silence.unreachable(trouble);
    }

    void close() {
        retired.forEach(old -> old.end(false, "the client is closed"));
        if (pipeline != null) {
            pipeline.end(false, "the client is closed");
        }
    }
}
