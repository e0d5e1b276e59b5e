package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/** One page of a scan. A short or empty page does not mean that the scan is complete. See also {@link ScanPage}. */
public final class Page {
    /** The entries with their expiry. */
    final List<Kv.KeyValue> rows;

    private final Requests requests;
    private final Scan scan;
    private final List<Entry> entries;
    private final @Nullable Place next;

    /**
     * Where a scan goes on. A node begins at the later of its shard's start and the cursor, so both stay right when shards
     * split in between.
     *
     * @param rest the encoded keys that are still to be read
     * @param cursor the last one that a node gave
     * @param left how many entries the limit still allows
     */
    private record Place(KeyRange rest, ByteString cursor, long left) {}

    private Page(Requests requests, Scan scan, List<Kv.KeyValue> rows, @Nullable Place next) {
        this.requests = requests;
        this.scan = scan;
        this.rows = rows;
        this.entries = rows.stream().map(Entry::of).toList();
        this.next = next;
    }

    public List<Entry> entries() {
        return entries;
    }

    public boolean hasNext() {
        return next != null;
    }

    /** Reads the page after this one. After a failure it may be called again. */
    public CompletableFuture<Page> next() {
        return requests.jobs().start(following());
    }

    /** Returns the entries of this page and all following pages. */
    public CompletableFuture<List<Entry>> toList() {
        return requests.jobs().start(this::rest);
    }

    private CompletableFuture<List<Entry>> rest(Job job) {
        List<Entry> all = new ArrayList<>();
        return visit(job, page -> all.addAll(page.entries)).thenApply(last -> all);
    }

    /** Shows this page and all after it; gives the last. */
    CompletableFuture<Page> visit(Job job, Consumer<Page> visitor) {
        AtomicReference<Page> current = new AtomicReference<>(this);
        return job.repeat(() -> {
            Page page = requireNonNull(current.get());
            visitor.accept(page);
            if (!page.hasNext()) {
                return completedFuture(Optional.of(page));
            }
            return page.following().run(job).thenApply(following -> {
                current.set(following);
                return Optional.empty();
            });
        });
    }

    Job.Work<Page> following() {
        if (next == null) {
            throw new NoSuchElementException("this is the last page");
        }
        return read(requests, scan, next, requests.deadline());
    }

    static Job.Work<Page> first(Requests requests, Scan scan) {
        Deadline deadline = requests.deadline();
        KeyRange keys = scan.keys();
        if (scan.limit == 0 || keys.isEmpty()) {
            return job -> completedFuture(new Page(requests, scan, List.of(), null));
        }
        return job -> requests.scope()
                .await(job, deadline)
                .thenCompose(routes -> start(job, requests, scan, routes, deadline));
    }

    /** Plans the scan by these routes, and again if its first request shows that they are of a deleted keyspace. */
    private static CompletableFuture<Page> start(
            Job job, Requests requests, Scan scan, Routes routes, Deadline deadline) {
        KeyRange encoded = routes.keys.range(scan.keys()).orElse(routes.keys.whole());
        Job.Work<Page> first = read(requests, scan, new Place(encoded, ByteString.EMPTY, scan.limit), deadline);
        return Futures.recover(first.run(job), KvException.class, error -> {
            Routes current = requireNonNull(requests.scope().known);
            boolean isRecreated = Integer.compareUnsigned(routes.keys.keyspace(), current.keys.keyspace()) < 0;
            // A snapshot's timestamp would show the new keyspace as empty.
            boolean isSnapshot = requests.read().wire.getConsistency() == Kv.Consistency.CONSISTENCY_SNAPSHOT;
            return isRecreated && !isSnapshot && error.reason().equals("REFUSED")
                    ? start(job, requests, scan, current, deadline)
                    : failedFuture(error);
        });
    }

    /** Reads all entries of a prefix linearizably. */
    static Job.Work<List<Entry>> list(Requests requests, String prefix) {
        Job.Work<Page> first = first(requests.withReads(ReadMode.LINEARIZABLE), Scan.prefix(prefix));
        return job -> first.run(job).thenCompose(page -> page.rest(job));
    }

    private static Job.Work<Page> read(Requests requests, Scan scan, Place place, Deadline deadline) {
        var request = scan.wire.toBuilder()
                .setRead(requests.read().wire)
                .setCursor(place.cursor)
                .setPageSize((int) Math.min(scan.wire.getPageSize(), place.left));
        if (request.getReverse()) {
            return RoutedScans.read(requests.until(deadline), scan, request).map(response -> {
                List<Kv.KeyValue> rows = scan.rowsOf(response).limit(place.left).toList();
                return new Page(requests, scan, rows, after(place, response.getCursor(), Bytes.EMPTY, rows.size()));
            });
        }
        request.setRouteKey(place.rest.start().wire);
        return requests.until(deadline)
                .execute(
                        Operation.Target.POSITION,
                        List.of(place.rest.start()),
                        requests.read().kind(),
                        header -> Requests.call().setScan(request.setHeader(header)))
                .map(answer -> {
                    Kv.ScanResponse response = answer.reply().getScan();
                    Keys keys = requireNonNull(requests.scope().known).keys;
                    // A shard that was merged meanwhile tells again what was read of its other part.
                    List<Kv.KeyValue> rows = scan.rowsOf(response)
                            .dropWhile(
                                    row -> keys.encode(new Bytes(row.getKey())).isBefore(place.rest.start()))
                            .limit(place.left)
                            .toList();
                    // Older nodes do not state the covered range.
                    Bytes end = response.hasCovered()
                            ? new Bytes(response.getCovered().getEnd())
                            : answer.route().range.end();
                    return new Page(requests, scan, rows, after(place, response.getCursor(), end, rows.size()));
                });
    }

    private static @Nullable Place after(Place place, ByteString cursor, Bytes shardEnd, int entries) {
        long left = place.left - entries;
        if (left == 0) {
            return null;
        }
        if (!cursor.isEmpty()) {
            return new Place(place.rest, cursor, left);
        }
        boolean goesOn = !shardEnd.isEmpty() && place.rest.endsAfter(shardEnd);
        return goesOn ? new Place(new KeyRange(shardEnd, place.rest.end()), place.cursor, left) : null;
    }
}
