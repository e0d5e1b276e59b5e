package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import kv.v1.Kv;

/**
 * One attempt of a serializable transaction with optimistic concurrency control.
 *
 * <p>A transaction records its reads and buffers its writes. It commits by sending the writes as one batch, conditional
 * on the reads being unchanged. On a conflict, the function runs again until the deadline.
 *
 * <p>Invariants: nothing is written unless all reads are valid at commit; an error from the caller's function is
 * propagated only if its reads were consistent.
 */
final class Run {
    private static final long PAUSE_MAX = TimeUnit.MILLISECONDS.toNanos(100);

    /** How long it waits at most for what only helps it. */
    private static final Duration ADVICE = Duration.ofSeconds(2);

    /** Most keys that are held for a transaction that runs again. One with more takes its chances. */
    private static final int HELD_MAX = 32;

    final Requests requests;
    private final int number;
    private final Footprint footprint = new Footprint();
    private final AtomicBoolean isOver = new AtomicBoolean();

    /** The puts that still wait for the read of their key's expiry. */
    private final AtomicInteger pendingPuts = new AtomicInteger();

    private Run(Requests requests, int number) {
        this.requests = requests;
        this.number = number;
    }

    static Run first(Requests requests) {
        return new Run(requests.withReads(ReadMode.LINEARIZABLE).until(requests.deadline()), 1);
    }

    private void check() {
        if (isOver.get()) {
            throw KvException.invalid("transaction", "is used after its function has returned");
        }
    }

    Job.Work<Optional<Entry>> get(Bytes key) {
        check();
        if (footprint.knows(requireNonNull(key, "key"))) {
            Optional<Entry> known = footprint.get(key);
            return job -> completedFuture(known);
        }
        return explained(number - 1, requests.row(key).map(found -> footprint.read(key, found)));
    }

    void write(Bytes key, Optional<Bytes> value, Expiry expiry) {
        check();
        footprint.write(key, value, expiry);
    }

    Job.Work<Boolean> putKeepingTtl(Bytes key, Bytes value) {
        requireNonNull(value, "value");
        Job.Work<Boolean> put = get(key).map(found -> {
            footprint.rewrite(key, value);
            return true;
        });
        pendingPuts.incrementAndGet();
        return job -> put.run(job).whenComplete((written, error) -> pendingPuts.decrementAndGet());
    }

    void add(Bytes key, long delta, long min, long max, Expiry expiry) {
        check();
        footprint.add(key, delta, min, max, expiry);
    }

    void require(Condition condition) {
        check();
        footprint.require(condition);
    }

    Job.Work<List<Entry>> scan(Scan scan) {
        check();
        return explained(number - 1, new TransactionScan(requests, footprint, scan));
    }

    /** The version of what was written, or 0 if nothing was; empty if something that was read has changed. */
    CompletableFuture<Optional<Long>> commit(Job job) {
        if (requests.deadline().isOver()) {
            return failedFuture(late());
        }
        if (pendingPuts.get() > 0) {
            return failedFuture(
                    KvException.invalid("transaction", "its function ended before putKeepingTtl had completed"));
        }
        Job.Work<Boolean> holds = this::holds;
        Job.Work<Optional<Long>> commit = footprint.isTorn() || !footprint.hasWrites()
                ? holds.map(valid -> valid ? Optional.of(0L) : Optional.empty())
                : this::writeBatch;
        return explained(number - 1, commit).run(job);
    }

    private CompletableFuture<Optional<Long>> writeBatch(Job job) {
        Footprint.CommitBatch commit = footprint.commit();
        Kv.BatchWriteRequest sent = commit.batch().build();
        CompletableFuture<Optional<Long>> written = requests.write(commit.batch())
                .run(job)
                .thenCompose(result -> {
                    if (result.applied()) {
                        return completedFuture(Optional.of(sent.getOperationsCount() == 0 ? 0 : result.version()));
                    }
                    if (result.failedCondition() < commit.readConditions()) {
                        return completedFuture(Optional.empty());
                    }
                    Bytes key = new Bytes(
                            sent.getConditions(result.failedCondition()).getKey());
                    return unlessConflict(
                            job,
                            commit,
                            KvException.refused("a required condition on key \"" + key + "\" does not hold"));
                });
        return Futures.recover(
                written,
                KvException.OutOfBounds.class,
                bound -> unlessConflict(job, commit, bound.skipping(commit.writes())));
    }

    /** Across shards, a node may report a bound or a required condition although a read has changed too. */
    private CompletableFuture<Optional<Long>> unlessConflict(
            Job job, Footprint.CommitBatch commit, KvException refusal) {
        CompletableFuture<Boolean> valid = commit.readConditions() == 0 ? completedFuture(true) : holdsAtOnce(job);
        return valid.thenCompose(holds -> holds ? failedFuture(refusal) : completedFuture(Optional.empty()));
    }

    /** Whether what the function threw is to be told. If nobody can say, a request of its own that failed says more of the cause. */
    CompletableFuture<Boolean> tells(Job job, Throwable thrown) {
        return Futures.recover(
                explained(number - 1, this::holds).run(job),
                KvException.class,
                error -> thrown instanceof KvException ? completedFuture(true) : failedFuture(error));
    }

    /** Whether all that was read was so at one moment. If not, an error of the function may be of what never was so. */
    private CompletableFuture<Boolean> holds(Job job) {
        if (footprint.isTorn()) {
            return completedFuture(false);
        }
        if (footprint.isFromOneRequest() || !requests.read().equals(ReadMode.LINEARIZABLE)) {
            return completedFuture(true);
        }
        if (footprint.hasRanges()) {
            return holdsAtOnce(job);
        }
        Map<Bytes, Optional<Entry>> reads = footprint.reads();
        if (reads.size() > GetMany.KEYS_MAX) {
            return holdsApart(job, reads);
        }
        List<Entry> then = reads.values().stream().flatMap(Optional::stream).toList();
        var same = GetMany.together(requests.reserving(0), List.copyOf(reads.keySet()))
                .run(job)
                .thenApply(then::equals);
        return Futures.recover(
                same,
                KvException.class,
                error -> error.reason().equals("CROSS_SHARD") || GetMany.isTooMuch(error)
                        ? holdsApart(job, reads)
                        : failedFuture(error));
    }

    /**
     * The same of keys that are read at different moments. One that has the same version twice had it all the while. One that
     * was missing twice may have come and gone, so the shards are asked to look at one moment.
     */
    private CompletableFuture<Boolean> holdsApart(Job job, Map<Bytes, Optional<Entry>> reads) {
        return GetMany.of(requests.reserving(0), List.copyOf(reads.keySet()))
                .run(job)
                .thenCompose(now -> {
                    boolean isSame = now.equals(List.copyOf(reads.values()));
                    return isSame && now.contains(Optional.empty()) ? holdsAtOnce(job) : completedFuture(isSame);
                });
    }

    /** The same, by the shards' logs. Of more than a request may ask it is not known: the next run then reads a snapshot. */
    private CompletableFuture<Boolean> holdsAtOnce(Job job) {
        return Futures.recover(
                requests.write(footprint.conditions()).run(job).thenApply(WriteResult::applied),
                KvException.class,
                error -> {
                    boolean isTooLarge = error instanceof KvException.InvalidRequest && !footprint.hasWrites();
                    return isTooLarge ? completedFuture(false) : failedFuture(error.with(Outcome.NOT_APPLIED));
                });
    }

    /** The next run, after a pause. */
    CompletableFuture<Run> again(Job job) {
        long most = Math.min((PAUSE_MAX / 100) << Math.min(number, 7), PAUSE_MAX);
        long pause = ThreadLocalRandom.current().nextLong(most);
        end();
        if (requests.deadline().remaining() <= pause) {
            return failedFuture(conflicted(number, ""));
        }
        Requests plain = requests.withReads(ReadMode.LINEARIZABLE).reserving(0).boundTo(null);
        Job.Work<Run> next = own -> footprint.hasWrites() ? inTurn(own, plain) : atSnapshot(own, plain);
        return job.sleep(requests.reserve() == 0 ? pause : 0)
                .thenCompose(slept -> explained(number, next).run(job));
    }

    /** For one that only read. Where no snapshot can be had now it tries as before. */
    private CompletableFuture<Run> atSnapshot(Job job, Requests plain) {
        Deadline deadline = plain.deadline();
        // In a later keyspace of this name, the snapshot's timestamp would show a state that never existed.
        Routes routes = plain.scope().known;
        Requests bound = plain.boundTo(routes == null ? null : routes.identity);
        var taken = bound.until(deadline.within(ADVICE))
                .snapshot(Duration.ofNanos(deadline.remaining() + 1))
                .run(job)
                .thenApply(at -> bound.withReads(ReadMode.snapshot(at)));
        return advice(job, taken, plain).thenApply(next -> new Run(next, number + 1));
    }

    /** Waits until it is its turn to have the keys of this run, and reads them ahead. */
    private CompletableFuture<Run> inTurn(Job job, Requests plain) {
        List<Bytes> keys = footprint.singleKeys();
        Set<Bytes> needed = new TreeSet<>(keys);
        needed.addAll(footprint.rangeNames());
        if (needed.size() > HELD_MAX) {
            return completedFuture(new Run(plain, number + 1));
        }
        Run next = new Run(plain.reserving(Session.drawId()), number + 1);
        var turn = next.requests
                .until(plain.deadline().within(ADVICE))
                .turn(needed)
                .run(job);
        var ready = advice(job, turn, false)
                .thenCompose(given -> Futures.all(keys.stream()
                        .map(key -> next.requests
                                .row(key)
                                .run(job)
                                .thenAccept(found -> next.footprint.readAhead(key, found)))
                        .toList()));
        Futures.then(ready, all -> {}, error -> next.end());
        return ready.thenApply(all -> next);
    }

    private static <T> CompletableFuture<T> advice(Job job, CompletableFuture<T> asked, T otherwise) {
        return Futures.recover(
                asked,
                KvException.class,
                error -> job.isStopped() ? failedFuture(error.with(Outcome.NOT_APPLIED)) : completedFuture(otherwise));
    }

    /** From any thread: others have their turn. If that cannot be said, the turn runs out. */
    void end() {
        if (!isOver.getAndSet(true) && requests.reserve() != 0) {
            requests.jobs().background(requests.until(Deadline.after(ADVICE)).turn(List.of()));
        }
    }

    /** The error of a function that has not returned by the deadline. */
    KvException late() {
        if (number > 1) {
            return conflicted(number - 1, "; the deadline passed while its function ran");
        }
        String why = "the transaction was not committed: its function took too long";
        return requests.deadline().exceeded(number, Outcome.NOT_APPLIED, why);
    }

    /** Blames a timeout on the conflicts before it, which have left the last request too little time. */
    private <T> Job.Work<T> explained(int conflicts, Job.Work<T> work) {
        if (conflicts == 0) {
            return work;
        }
        return job -> Futures.recover(
                work.run(job),
                KvException.DeadlineExceeded.class,
                late -> failedFuture(
                        late.outcome() == Outcome.UNKNOWN
                                ? late
                                : conflicted(conflicts, "; its last request failed: " + late.getMessage())));
    }

    private KvException conflicted(int runs, String cause) {
        String count = runs + (runs == 1 ? " run" : " runs");
        String timeout = Durations.words(requests.deadline().timeout());
        String message = "the transaction conflicted with concurrent writes in " + count + " and did not commit within "
                + timeout + ": reduce contention on its keys, or use add for counters";
        return KvException.of("DEADLINE_EXCEEDED", Outcome.NOT_APPLIED, message + cause);
    }
}
