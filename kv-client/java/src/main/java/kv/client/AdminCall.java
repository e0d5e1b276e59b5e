package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import io.grpc.MethodDescriptor;
import java.time.Duration;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/**
 * Calls the admin service on any node, with retries. The requests of one instance share a deadline and an outcome.
 * Confined to the client's event loop.
 *
 * <p>Invariants: a request goes only to a node of the client's cluster; a change whose outcome is unknown is resent only
 * if it is idempotent.
 */
final class AdminCall {
    private static final long POLL_NANOS = Duration.ofMillis(20).toNanos();

    /** Decides whether a request may be resent after an unknown outcome: a {@code CHANGE} may not. */
    enum Effect {
        READ,
        IDEMPOTENT,
        CHANGE
    }

    final Job job;
    final Deadline deadline;
    private final RouteCache scope;
    private Outcome outcome = Outcome.NOT_APPLIED;
    private int attempts;
    private Duration attemptTimeout;

    private AdminCall(RouteCache scope, Job job, Deadline deadline) {
        this.scope = scope;
        this.job = job;
        this.deadline = deadline;
        this.attemptTimeout = scope.core.settings.attemptTimeout();
    }

    /** Starts the timeout of a call of the public API, whose errors get the outcome of all its requests. */
    static <T> Job.Work<T> of(Requests requests, Function<AdminCall, CompletableFuture<T>> work) {
        Deadline deadline = requests.deadline();
        return job -> {
            AdminCall call = new AdminCall(requests.scope(), job, deadline);
            return Futures.recover(
                    work.apply(call), KvException.class, error -> failedFuture(error.with(call.outcome)));
        };
    }

    /** Fails with a {@link KvException}. */
    <Q, R> CompletableFuture<R> send(MethodDescriptor<Q, R> method, Q request, Effect effect) {
        Deque<Node> untried = new ArrayDeque<>();
        Troubles troubles = new Troubles();
        attempts = 0;
        return job.repeat(() -> {
            if (deadline.isOver() && attempts > 0) {
                throw deadline.exceeded(attempts, outcome, troubles.tell());
            }
            attempts++;
            if (untried.isEmpty()) {
                untried.addAll(scope.core.nodes(scope.known));
            }
            Node node = untried.remove();
            Deadline until = deadline.within(attemptTimeout);
            var answer = connect(node, until)
                    .thenCompose(open -> effect == Effect.READ
                            ? Node.unary(job, open, method, request, until)
                            : change(open, method, request))
                    .thenApply(response -> {
                        scope.core.answered(node);
                        return Optional.of(response);
                    });
            return Futures.recover(answer, Miss.class, miss -> {
                attemptTimeout = Timeouts.next(attemptTimeout, until.elapsed());
                troubles.note(node.address, miss);
                return prepareRetry(miss, troubles, effect != Effect.CHANGE || outcome == Outcome.NOT_APPLIED);
            });
        });
    }

    /** Waits before the next poll, and returns empty. Fails with {@code why} if no time is left for it. */
    <T> CompletableFuture<Optional<T>> pause(String why) {
        return deadline.remaining() <= 2 * POLL_NANOS
                ? failedFuture(deadline.exceeded(attempts, outcome, why))
                : job.sleep(POLL_NANOS);
    }

    /** Returns a connection to a node that belongs to the client's cluster. */
    private CompletableFuture<Pipeline> connect(Node node, Deadline until) {
        return learnCluster(until).thenCompose(any -> node.pipeline(job, until)).thenCompose(open -> {
            // Admin requests carry no cluster id, so a request that does carry one checks the node first.
            var probe = Node.unary(job, open, Rpc.LIST_ROUTES, scope.listRequest(until), until);
            return Futures.recover(
                    probe.thenApply(routes -> open),
                    Miss.class,
                    miss -> miss instanceof Silence || miss.is("CLUSTER_MISMATCH")
                            ? failedFuture(node.withoutStrangers(miss))
                            : completedFuture(open));
        });
    }

    /** The first fetch of routes learns the cluster id, and refuses endpoints of several clusters. */
    private CompletableFuture<Boolean> learnCluster(Deadline until) {
        return scope.core.pool.awaitToken(job, until).thenCompose(loaded -> {
            if (!scope.core.cluster.isEmpty()) {
                return completedFuture(true);
            }
            return Futures.recover(
                    scope.refresh(job, until).thenApply(routes -> true),
                    Miss.class,
                    miss -> miss instanceof Silence || miss.is("INVALID_REQUEST")
                            ? failedFuture(miss)
                            : completedFuture(false));
        });
    }

    /** A change may be slow, so it gets all the time. It may be applied unless a failure says otherwise. */
    private <Q, R> CompletableFuture<R> change(Pipeline open, MethodDescriptor<Q, R> method, Q request) {
        Outcome before = outcome;
        outcome = Outcome.UNKNOWN;
        return Futures.recover(Node.unary(job, open, method, request, deadline), Miss.class, miss -> {
            if (miss.outcome == Outcome.NOT_APPLIED) {
                outcome = before;
            }
            return failedFuture(miss);
        });
    }

    private <T> CompletableFuture<Optional<T>> prepareRetry(Miss miss, Troubles troubles, boolean mayResend) {
        Retry.Decision decision = Retry.decide(miss, attempts, Duration.ofNanos(deadline.remaining()), true);
        if (decision.step() == Retry.Step.FAIL) {
            return failedFuture(miss.told(outcome));
        }
        if (decision.step() == Retry.Step.TOO_LATE) {
            return failedFuture(deadline.exceeded(attempts, outcome, troubles.tell()));
        }
        if (!mayResend) {
            String why = troubles.tell() + "; list the keyspaces to see whether the change was made";
            return failedFuture(KvException.of("OUTCOME_UNKNOWN", outcome, why));
        }
        return job.sleep(Math.min(decision.drawPause(), deadline.remaining()));
    }
}
