package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;

import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/**
 * Executes one request with retries: finds the shard, chooses a node, sends, and applies the retry policy. Confined to
 * the client's event loop.
 *
 * <p>Invariants: all attempts of a write carry the same client id and sequence, unless it was aborted with YIELDED; a
 * request ends by its deadline; if the outcome of any attempt is unknown, so is the request's, and its sequence is
 * sent only within the {@link ResendWindow}.
 */
final class Execute {
    /** A reply and the route it came by. */
    record Answer(Kv.PipelineReply reply, Routes.Route route) {}

    private static final String NOT_RESENT = "; the write is not sent again because its shard may forget the session";

    private final RouteCache scope;
    private final Core core;
    private final Job job;
    private final Operation operation;
    private final Choice.Chooser chooser;
    private final CompletableFuture<Answer> result = new CompletableFuture<>();
    private final Troubles troubles = new Troubles();
    private final Listeners.Started listeners;
    private int attempts;
    private Duration attemptTimeout;
    private Outcome outcome = Outcome.NOT_APPLIED;
    private Session.@Nullable Write write;

    /** Kept between attempts only if the write may have been applied. */
    private @Nullable ResendWindow resend;

    /** When it was tried first, as a node said that had it begin again. */
    private long began;

    /** Of the attempt under way, as far as it has come. */
    private @Nullable Choice asked;

    private Pipeline.@Nullable Call call;

    /** That of the attempt that made the outcome unknown; until then, that of the last attempt. */
    private @Nullable Pipeline connection;

    private Execute(RouteCache scope, Job job, Operation operation) {
        this.scope = scope;
        this.core = scope.core;
        this.job = job;
        this.operation = operation;
        this.attemptTimeout = core.settings.attemptTimeout();
        this.chooser = new Choice.Chooser(scope);
        this.listeners = job.listeners.start(operation, scope.name);
    }

    /** Fails with a {@link KvException}. */
    static CompletableFuture<Answer> run(RouteCache scope, Job job, Operation operation) {
        Execute execute = new Execute(scope, job, operation);
        execute.attempt();
        return execute.result;
    }

    private void attempt() {
        attempts++;
        Deadline deadline = attemptDeadline();
        Futures.then(
                Futures.attempt(() -> find(deadline)).thenCompose(route -> send(route, deadline)),
                this::succeed,
                error -> {
                    attemptTimeout = Timeouts.next(attemptTimeout, deadline.elapsed());
                    failed(error);
                });
    }

    private Deadline attemptDeadline() {
        return limit().within(attemptTimeout);
    }

    /** The request's deadline, or the end of the resend window if that is sooner. */
    private Deadline limit() {
        return resend == null ? operation.deadline() : operation.deadline().orEarlier(resend.end());
    }

    /** Fetches routes if there are none, or a hole where the shard should be. */
    private CompletableFuture<Routes.Route> find(Deadline deadline) {
        Routes.Route known = scope.known == null ? null : locate(scope.known);
        if (known != null) {
            return completedFuture(known);
        }
        return scope.refresh(job, deadline).thenApply(routes -> {
            Routes.Route route = locate(routes);
            if (route == null) {
                throw Refusal.foreseen("NOT_READY", "keyspace \"" + scope.name + "\" has no shard for the key yet");
            }
            return route;
        });
    }

    private Routes.@Nullable Route locate(Routes routes) {
        if (operation.isOutdatedBy(routes)) {
            throw KvException.refused("keyspace \"" + scope.name + "\" was deleted and created again, or recovered");
        }
        return operation.locate(routes);
    }

    private CompletableFuture<Answer> send(Routes.Route route, Deadline deadline) {
        Choice choice = chooser.choose(route, operation.kind())
                .orElseThrow(
                        () -> Refusal.foreseen("NOT_READY", "no replica of shard " + route.shard + " is known yet"));
        asked = choice;
        if (isWrite() && write == null) {
            // Writes over several shards share one lane, or each shard would get to know one for each other.
            write = (operation.spreadsBeyond(route, requireNonNull(scope.known)) ? core.lane : route.lane).begin();
        }
        return choice.node()
                .pipeline(job, choice.isOnly() ? deadline : deadline.within(Node.PATIENCE))
                .thenCompose(pipeline -> {
                    // The machine may have been suspended while it connected.
                    Deadline limit = limit();
                    if (deadline.isOver() || limit.isOver()) {
                        throw Silence.timedOut(false);
                    }
                    checkUser(pipeline);
                    if (isWrite() && resend == null) {
                        resend = new ResendWindow(core.settings.wallClock());
                    }
                    Pipeline.Call sent = pipeline.call(
                            core.cluster,
                            (cluster, until) -> operation.message().apply(header(cluster, route, choice, until)),
                            write != null,
                            deadline.orEarlier(limit),
                            limit);
                    sent.hasSuccessor = scope.leaderCheck(route, choice.id(), attempts);
                    call = sent;
                    return job.own(sent.reply);
                })
                .thenApply(reply -> new Answer(reply, route));
    }

    /** Fails a write that may have been applied, rather than repeat it as another user. */
    private void checkUser(Pipeline next) {
        if (outcome != Outcome.UNKNOWN) {
            connection = next;
        } else if (connection != null && !connection.hasSameUser(next)) {
            throw KvException.of(
                    "OUTCOME_UNKNOWN",
                    outcome,
                    "the write may have been applied, and is not repeated because the new token may name another user");
        }
    }

    private Kv.RequestHeader.Builder header(String cluster, Routes.Route route, Choice choice, Deadline deadline) {
        var header = Core.header(cluster, deadline).setKeyspace(scope.wireName);
        listeners.trace().ifPresent(header::setTrace);
        if (operation.bound() != null) {
            operation.bound().wire().ifPresent(header::setKeyspaceIdentity);
        }
        if (namesShard()) {
            header.setShardId(route.shard).setEpoch(route.epoch);
        }
        if (choice.forwards() || !namesShard()) {
            header.setWrongNode(Kv.WrongNode.WRONG_NODE_FORWARD);
        }
        if (write != null) {
            header.setSession(write.wire()).setBegan(began).setSeenTimestamp(core.seen);
        }
        return header;
    }

    private boolean namesShard() {
        return operation.target() != Operation.Target.ALL_SHARDS;
    }

    private boolean isWrite() {
        return operation.kind() == Operation.Kind.WRITE;
    }

    private void succeed(Answer answer) {
        Kv.ResponseHeader header = headerOf(answer.reply());
        core.noteSeen(header.getTimestamp());
        if (requireNonNull(asked).forwards()
                && namesShard()
                && operation.kind() != Operation.Kind.READ_ANYWHERE
                && header.getNodeId() != 0) {
            answer.route().leader = header.getNodeId();
        }
        core.budget.earn();
        finishWrite();
        listeners.finish(attempts, null);
        result.complete(answer);
    }

    private static Kv.ResponseHeader headerOf(Kv.PipelineReply reply) {
        return switch (reply.getResponseCase()) {
            case GET -> reply.getGet().getHeader();
            case PUT -> reply.getPut().getHeader();
            case DELETE -> reply.getDelete().getHeader();
            case COMPARE_AND_SET -> reply.getCompareAndSet().getHeader();
            case BATCH_GET -> reply.getBatchGet().getHeader();
            case BATCH_WRITE -> reply.getBatchWrite().getHeader();
            case SCAN -> reply.getScan().getHeader();
            case TAKE_SNAPSHOT -> reply.getTakeSnapshot().getHeader();
            case RELEASE_SNAPSHOT -> reply.getReleaseSnapshot().getHeader();
            case DELETE_RANGE -> reply.getDeleteRange().getHeader();
            case INCREMENT -> reply.getIncrement().getHeader();
            case TAKE_TURN -> reply.getTakeTurn().getHeader();
            default -> Kv.ResponseHeader.getDefaultInstance();
        };
    }

    private void failed(Throwable error) {
        // A job that is stopped knows nothing of its call; a miss says more than that it was sent.
        boolean mayApply =
                call != null && call.sent && !(error instanceof Miss miss && miss.outcome == Outcome.NOT_APPLIED);
        if (isWrite() && mayApply) {
            outcome = Outcome.UNKNOWN;
        }
        Choice choice = asked;
        asked = null;
        call = null;
        if (error instanceof Miss miss) {
            missed(choice == null ? miss : choice.node().withoutStrangers(miss), choice);
        } else {
            fail(error);
        }
    }

    private void missed(Miss miss, @Nullable Choice choice) {
        String source = choice == null ? "routes" : choice.node().address;
        troubles.note(source, miss);
        Log.debug(() -> "attempt %d of %s in keyspace %s failed: %s: %s"
                .formatted(attempts, operation.name(), scope.name, source, miss.why()));
        if (miss instanceof Refusal refusal && refusal.is("YIELDED")) {
            // Nothing that was sent under its number will ever be applied: it begins again under another one.
            finishWrite();
            outcome = Outcome.NOT_APPLIED;
            began = refusal.began();
        }
        if (outcome != Outcome.UNKNOWN || operation.onlyChecks()) {
            resend = null;
        }
        long remaining = limit().remaining();
        if (remaining == 0) {
            failLate();
            return;
        }
        Retry.Decision decision =
                Retry.decide(miss, attempts, Duration.ofNanos(remaining), attempts == 1 || core.budget.spend());
        switch (decision.step()) {
            case FAIL -> fail(miss.told(outcome));
            case TOO_LATE -> failLate();
            default -> {
                learn(miss, choice);
                boolean goesElsewhere =
                        decision.step() == Retry.Step.ELSEWHERE || decision.step() == Retry.Step.REFRESH;
                chooser.next(goesElsewhere && choice != null ? choice.node() : null);
                // A node that knows another keyspace under the name answers NOT_READY.
                boolean refreshes =
                        decision.step() == Retry.Step.REFRESH || (operation.bound() != null && miss.is("NOT_READY"));
                again(miss, Math.min(decision.drawPause(), remaining), refreshes);
            }
        }
    }

    /** Corrects the routes by what the failure says. */
    private void learn(Miss miss, @Nullable Choice choice) {
        Routes routes = scope.known;
        if (routes == null) {
            return;
        }
        if (miss instanceof Refusal refusal) {
            routes.merge(refusal.hint);
        } else if (choice != null && choice.node().standing() != Node.Standing.BEYOND) {
            // Only of one that was reached before: another may lead all the same.
            Bytes first = operation.keys().getFirst();
            Routes.Route route = operation.target() == Operation.Target.POSITION ? routes.at(first) : routes.of(first);
            if (route != null && route.leader == choice.id()) {
                route.leader = 0;
            }
        }
    }

    private void again(Miss last, long pause, boolean refreshes) {
        CompletableFuture<Boolean> ready = job.sleep(pause).thenCompose(slept -> {
            if (!refreshes) {
                return completedFuture(true);
            }
            // If the refresh fails, keep using the cached routes, unless the keyspace was deleted.
            return Futures.recover(
                    scope.refresh(job, attemptDeadline()).thenApply(routes -> true),
                    Miss.class,
                    miss -> last.is("SHARD_NOT_FOUND") && miss.is("KEYSPACE_NOT_FOUND")
                            ? CompletableFuture.failedFuture(miss.told(outcome))
                            : completedFuture(false));
        });
        Futures.then(
                ready,
                any -> {
                    if (limit().isOver()) {
                        failLate();
                    } else {
                        attempt();
                    }
                },
                this::fail);
    }

    private void failLate() {
        Deadline limit = limit();
        String why = limit.equals(operation.deadline()) ? "" : NOT_RESENT;
        fail(limit.exceeded(attempts, outcome, troubles.tell() + why));
    }

    private void fail(Throwable error) {
        finishWrite();
        Throwable failure = error instanceof KvException known ? known.with(outcome) : error;
        listeners.finish(attempts, failure);
        result.completeExceptionally(failure);
    }

    private void finishWrite() {
        if (write != null) {
            write.finish();
            write = null;
        }
    }
}
