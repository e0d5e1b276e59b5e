package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;

import com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/** One page of a scan. A short or empty page does not mean that the scan is complete. */
public final class Page {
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

    private Page(Requests requests, Scan scan, List<Entry> entries, @Nullable Place next) {
        this.requests = requests;
        this.scan = scan;
        this.entries = entries;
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
        return job -> requests.scope().await(job, deadline).thenCompose(routes -> {
            KeyRange encoded = routes.keys.range(keys).orElse(routes.keys.whole());
            return read(requests, scan, new Place(encoded, ByteString.EMPTY, scan.limit), deadline)
                    .run(job);
        });
    }

    /** Reads all entries of a prefix linearizably. */
    static Job.Work<List<Entry>> list(Requests requests, String prefix) {
        Job.Work<Page> first = first(requests.withReads(ReadMode.LINEARIZABLE), Scan.prefix(prefix));
        return job -> first.run(job).thenCompose(page -> page.rest(job));
    }

    /** Adds up the counts of a scan's pages, up to its limit. */
    static Job.Work<Long> count(Requests requests, Scan scan) {
        if (scan.keys().isEmpty()) {
            return job -> completedFuture(0L);
        }
        var request = scan.wire.toBuilder()
                .setRead(requests.read().wire)
                .clearReverse()
                .setKeysOnly(true)
                .setCountOnly(true);
        AtomicLong count = new AtomicLong();
        return job ->
                job.repeat(() -> readAllShards(requests, scan, request).run(job).thenApply(page -> {
                    // An older node returns the entries instead of their count.
                    long found = page.getCount() + scan.entriesOf(page).count();
                    long total = Math.min(count.addAndGet(found), scan.limit);
                    request.setCursor(page.getCursor());
                    return page.getCursor().isEmpty() || total == scan.limit ? Optional.of(total) : Optional.empty();
                }));
    }

    /** Reads one page, and leaves it to the node to go from shard to shard. */
    private static Job.Work<Kv.ScanResponse> readAllShards(
            Requests requests, Scan scan, Kv.ScanRequest.Builder request) {
        return requests.execute(
                        Operation.Target.ALL_SHARDS,
                        List.of(scan.keys().start()),
                        requests.read().kind(),
                        header -> Requests.call().setScan(request.setHeader(header)))
                .map(answer -> answer.reply().getScan());
    }

    private static Page reversed(Requests requests, Scan scan, Place place, Kv.ScanResponse response) {
        if (!response.getReverse()) {
            throw KvException.unsupported("reverse scans");
        }
        List<Entry> entries = scan.entriesOf(response).limit(place.left).toList();
        return new Page(requests, scan, entries, after(place, response.getCursor(), Bytes.EMPTY, entries.size()));
    }

    private static Job.Work<Page> read(Requests requests, Scan scan, Place place, Deadline deadline) {
        var request = scan.wire.toBuilder()
                .setRead(requests.read().wire)
                .setCursor(place.cursor)
                .setPageSize((int) Math.min(scan.wire.getPageSize(), place.left));
        if (request.getReverse()) {
            return readAllShards(requests.until(deadline), scan, request)
                    .map(response -> reversed(requests, scan, place, response));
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
                    List<Entry> entries = scan.entriesOf(response)
                            .dropWhile(entry -> keys.encode(entry.key()).isBefore(place.rest.start()))
                            .limit(place.left)
                            .toList();
                    // Older nodes do not state the covered range.
                    Bytes end = response.hasCovered()
                            ? new Bytes(response.getCovered().getEnd())
                            : answer.route().range.end();
                    return new Page(requests, scan, entries, after(place, response.getCursor(), end, entries.size()));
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
