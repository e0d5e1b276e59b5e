package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;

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

    /** Of one scan: as many conditions as a request may hold, less some for other keys. */
    private static final int SCANNED_MAX = 4000;

    final Requests requests;
    private final int number;
    private final Footprint footprint = new Footprint();
    private final AtomicBoolean isOver = new AtomicBoolean();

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
        return requests.get(key).map(found -> footprint.read(key, found));
    }

    void write(Bytes key, Optional<Bytes> value, Expiry expiry) {
        check();
        footprint.write(key, value, expiry);
    }

    /** With a limit the transaction goes only by the keys up to the last one. */
    Job.Work<List<Entry>> scan(Scan scan) {
        check();
        KeyRange range = scan.keys();
        if (scan.wire.getKeysOnly()) {
            throw KvException.invalid("keys_only", "a transaction reads keys with their values");
        }
        if (!scan.wire.getPattern().isEmpty()) {
            throw KvException.invalid("pattern", "a transaction reads all keys of a range; filter its result instead");
        }
        if (scan.wire.getReverse()) {
            throw KvException.invalid("reverse", "a transaction scans in ascending order; use a snapshot instead");
        }
        if (range.isEmpty()) {
            throw KvException.invalid("end", "must come after start");
        }
        if (scan.limit == 0) {
            return job -> completedFuture(List.of());
        }
        // Some of what is found may be deleted by the transaction itself.
        long wanted = Math.min(scan.limit, Integer.MAX_VALUE) + footprint.deletedWithin(range);
        List<Page> pages = new ArrayList<>();
        return job -> requests.scope()
                .await(job, requests.deadline())
                .thenCompose(routes -> {
                    if (routes.keys.range(range).isEmpty()) {
                        throw KvException.invalid(
                                "prefix",
                                "in a hash keyspace, a transaction can scan only one hash tag, such as the prefix"
                                        + " {user1}:; otherwise use a snapshot or a range keyspace");
                    }
                    return Page.first(requests, scan.limit(Math.min(wanted, SCANNED_MAX + 1)))
                            .run(job);
                })
                .thenCompose(first -> first.visit(job, pages::add))
                .thenApply(last ->
                        take(range, pages, wanted).stream().limit(scan.limit).toList());
    }

    private List<Entry> take(KeyRange range, List<Page> pages, long wanted) {
        List<Entry> found =
                pages.stream().flatMap(page -> page.entries().stream()).toList();
        if (found.size() > SCANNED_MAX) {
            throw KvException.invalid(
                    "limit",
                    "a transaction reads at most " + SCANNED_MAX + " keys of a range; use a snapshot to read more");
        }
        Bytes end = found.size() < wanted
                ? range.end()
                : new Bytes(found.getLast().key().wire.concat(ByteString.copyFrom(new byte[1])));
        return footprint.read(new KeyRange(range.start(), end), found, pages.size());
    }

    /** The version of what was written, or 0 if nothing was; empty if something that was read has changed. */
    CompletableFuture<Optional<Long>> commit(Job job) {
        if (requests.deadline().isOver()) {
            return failedFuture(late("its function took too long"));
        }
        if (footprint.isTorn() || !footprint.hasWrites()) {
            return holds(job).thenApply(holds -> holds ? Optional.of(0L) : Optional.empty());
        }
        return requests.write(footprint.commit())
                .run(job)
                .thenApply(result -> result.applied() ? Optional.of(result.version()) : Optional.empty());
    }

    /** Whether what the function threw is to be told. If nobody can say, a request of its own that failed says more of the cause. */
    CompletableFuture<Boolean> tells(Job job, Throwable thrown) {
        return Futures.recover(
                holds(job),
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
            return failedFuture(late("every attempt conflicted with concurrent writes"));
        }
        Requests plain = requests.withReads(ReadMode.LINEARIZABLE).reserving(0);
        return job.sleep(requests.reserve() == 0 ? pause : 0)
                .thenCompose(slept -> footprint.hasWrites() ? inTurn(job, plain) : atSnapshot(job, plain));
    }

    /** For one that only read. Where no snapshot can be had now it tries as before. */
    private CompletableFuture<Run> atSnapshot(Job job, Requests plain) {
        Deadline deadline = plain.deadline();
        var taken = plain.until(deadline.within(ADVICE))
                .snapshot(Duration.ofNanos(deadline.remaining() + 1))
                .run(job)
                .thenApply(at -> plain.withReads(ReadMode.snapshot(at)));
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
                                .get(key)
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

    KvException late(String why) {
        return requests.deadline().exceeded(number, Outcome.NOT_APPLIED, "the transaction was not committed: " + why);
    }
}
