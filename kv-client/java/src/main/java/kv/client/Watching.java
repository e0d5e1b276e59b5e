package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/**
 * Keeps a watch running across node failures, reconnecting indefinitely. The changes of a key arrive exactly once and
 * in order, or the watch ends with an error. A watch whose buffer is full is stopped at its node, and resumes from its
 * position once the buffer has been read. Confined to the event loop, except for {@link #unread}.
 */
final class Watching implements WatchStream.Receiver {
    /** Between two rounds over all nodes. */
    private static final long PAUSE_MIN = TimeUnit.MILLISECONDS.toNanos(20);

    private static final long PAUSE_MAX = TimeUnit.SECONDS.toNanos(1);

    final Unread unread;
    final Core core;
    private final RouteCache scope;
    private final Watch watch;
    private WatchStream.@Nullable Subscription subscription;
    private @Nullable KvException failure;
    private @Nullable Job reader;
    private boolean isClosed;

    /** The search for a node, which goes on when a caller stops waiting: its waits may all be shorter than the search. */
    private @Nullable Job search;

    private CompletableFuture<Boolean> news = new CompletableFuture<>();

    private Watching(RouteCache scope, Watch watch) {
        this.scope = scope;
        this.core = scope.core;
        this.watch = watch;
        this.unread = new Unread(watch.after, core.watchMemory);
    }

    /** Done once all that is written from then on will be told. */
    static Job.Work<Watching> start(Requests requests, Watch watch) {
        Watching watching = new Watching(requests.scope(), watch);
        Deadline deadline = requests.deadline();
        return job -> watching.new Search(job, deadline).run().thenApply(found -> {
            if (watching.core.lastRoutes == null) {
                // A client that only watches would know no node but its endpoints to go on at.
                watching.core.jobs.background(own -> watching.scope.await(own, Deadline.after(requests.timeout())));
            }
            return watching;
        });
    }

    /** The first commit that is not taken; empty once the watch is closed. */
    CompletableFuture<Optional<Commit>> peek(Job job) {
        if (reader != null && !reader.equals(job)) {
            // It was given up, which the loop may not have heard yet, and would be woken in the place of this one.
            reader.stop(KvException.cancelled());
        }
        reader = job;
        CompletableFuture<Optional<Commit>> first = job.repeat(() -> {
            Optional<Commit> commit = isClosed ? Optional.empty() : unread.peek();
            return isClosed || commit.isPresent()
                    ? completedFuture(Optional.of(commit))
                    : read(job).thenApply(any -> Optional.empty());
        });
        return Futures.recover(
                first, KvException.class, error -> isClosed ? completedFuture(Optional.empty()) : failedFuture(error));
    }

    private CompletableFuture<Boolean> read(Job job) {
        if (failure != null) {
            return failedFuture(failure);
        }
        news = new CompletableFuture<>();
        if (subscription == null && search == null) {
            core.jobs.background(this::reopen);
        }
        return job.own(news);
    }

    @Override
    public void changed(Kv.WatchChanges changes) {
        core.noteSeen(changes.getTimestamp());
        unread.add(changes);
        if (unread.isFull()) {
            unsubscribe();
        }
        news.complete(true);
    }

    @Override
    public void ended(Miss why) {
        subscription = null;
        unread.stopped();
        // Whoever refuses the token refuses it again at the start, unless a login helps.
        if (why instanceof Refusal refusal && isFinal(refusal) && !refusal.is("UNAUTHENTICATED")) {
            failure = refusal.told(Outcome.NOT_APPLIED);
        }
        news.complete(false);
    }

    private void unsubscribe() {
        if (subscription != null) {
            subscription.close();
            subscription = null;
            unread.stopped();
        }
    }

    private CompletableFuture<Boolean> reopen(Job job) {
        Log.debug(() -> "a watch in keyspace " + scope.name + " was interrupted and is resuming");
        search = job;
        CompletableFuture<Boolean> found = new Search(job, null).run();
        Futures.then(
                found,
                any -> {
                    search = null;
                    news.complete(true);
                },
                error -> {
                    failure = error instanceof KvException known
                            ? known
                            : KvException.of("", Outcome.NOT_APPLIED, error.toString());
                    news.complete(false);
                });
        return found;
    }

    void close() {
        isClosed = true;
        unsubscribe();
        unread.close();
        if (search != null) {
            search.stop(KvException.cancelled());
        }
        if (reader != null) {
            reader.stop(KvException.cancelled());
        }
    }

    private static boolean isFinal(Refusal refusal) {
        return !refusal.passes() && !WatchEvidence.isBehind(refusal);
    }

    /** Finds a node that goes on where the watch is. */
    private final class Search {
        private final Job job;
        private final @Nullable Deadline deadline;
        private final Troubles troubles = new Troubles();
        private final Deque<Node> nodes = new ArrayDeque<>(core.nodes(scope.known));
        private final List<Optional<Refusal>> answers = new ArrayList<>();
        private final WatchEvidence evidence = new WatchEvidence();
        private @Nullable Silence untrusted;
        private long pause = PAUSE_MIN;
        private Duration attemptTimeout = core.settings.attemptTimeout();
        private int attempts;

        Search(Job job, @Nullable Deadline deadline) {
            this.job = job;
            this.deadline = deadline;
        }

        CompletableFuture<Boolean> run() {
            return job.repeat(this::step);
        }

        private CompletableFuture<Optional<Boolean>> step() {
            if (deadline != null && deadline.isOver()) {
                KvException late = deadline.exceeded(attempts, Outcome.NOT_APPLIED, troubles.tell());
                throw evidence.latest()
                        .map(gone -> gone.told(Outcome.NOT_APPLIED))
                        .orElse(late);
            }
            Node node = nodes.poll();
            if (node == null) {
                Optional<Miss> end = evidence.afterRound(answers, untrusted, System.nanoTime());
                if (end.isPresent()) {
                    throw end.get().told(Outcome.NOT_APPLIED);
                }
                nodes.addAll(core.nodes(scope.known));
                answers.clear();
                untrusted = null;
                long now = deadline == null ? pause : Math.min(pause, deadline.remaining());
                pause = Math.min(pause * 2, PAUSE_MAX);
                return job.sleep(now);
            }
            attempts++;
            Deadline until = deadline == null ? Deadline.after(attemptTimeout) : deadline.within(attemptTimeout);
            CompletableFuture<Optional<Boolean>> asked = core.pool
                    .awaitToken(job, until)
                    .thenCompose(loaded -> node.pipeline(job, until))
                    .thenCompose(pipeline -> ask(node, pipeline, until));
            return Futures.recover(asked, Miss.class, told -> {
                attemptTimeout = Timeouts.next(attemptTimeout, until.elapsed());
                Miss miss = node.withoutStrangers(told);
                if (miss instanceof Refusal refusal && isFinal(refusal)) {
                    throw refusal.told(Outcome.NOT_APPLIED);
                }
                answers.add(miss instanceof Refusal refusal ? Optional.of(refusal) : node.mismatch());
                untrusted = node.untrusted().orElse(untrusted);
                troubles.note(node.address, miss);
                return completedFuture(Optional.empty());
            });
        }

        private CompletableFuture<Optional<Boolean>> ask(Node node, Pipeline pipeline, Deadline until) {
            var header =
                    Kv.RequestHeader.newBuilder().setClusterId(core.cluster).setKeyspace(scope.wireName);
            // A resumed watch has a position, which replaces the version.
            long afterVersion = unread.received().parts.isEmpty() ? watch.wire.getAfterTimestamp() : 0;
            Kv.StartWatch start = watch.wire.toBuilder()
                    .setHeader(header)
                    .setAfterTimestamp(afterVersion)
                    .addAllAfter(unread.received().parts)
                    .build();
            WatchStream.Subscription asked = WatchStream.subscribe(pipeline, start, Watching.this);
            CompletableFuture<Optional<Boolean>> started = job.own(asked.started, until, () -> Silence.timedOut(false))
                    .thenApply(confirmed -> {
                        if (confirmed.getAfterTimestamp() != afterVersion) {
                            throw KvException.unsupported("watches after a version");
                        }
                        unread.started(Position.of(confirmed.getPositionsList()));
                        subscription = asked;
                        pipeline.accepted();
                        core.answered(node);
                        return Optional.of(true);
                    });
            return Futures.recover(started, Throwable.class, error -> {
                asked.close();
                return error instanceof Miss miss ? pipeline.refused(job, miss, until) : failedFuture(error);
            });
        }
    }
}
