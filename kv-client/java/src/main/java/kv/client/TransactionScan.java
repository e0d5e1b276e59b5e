package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import com.google.protobuf.ByteString;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import kv.v1.Kv;

/**
 * Reads a range in a transaction, and records it in the {@link Footprint}. If the scan reaches its limit, only the keys
 * up to the last one that it found can conflict.
 */
final class TransactionScan implements Job.Work<List<Entry>> {
    /** As many conditions as a request may hold, less some for other keys. */
    private static final int KEYS_MAX = 4000;

    private final Requests requests;
    private final Footprint footprint;
    private final Scan scan;
    private final KeyRange range;

    /** Exceeds the limit by the stored keys that the transaction itself may have deleted. */
    private final long wanted;

    TransactionScan(Requests requests, Footprint footprint, Scan scan) {
        this.requests = requests;
        this.footprint = footprint;
        this.scan = scan;
        this.range = scan.keys();
        if (scan.wire.getKeysOnly()) {
            throw KvException.invalid("keys_only", "a transaction reads keys with their values");
        }
        if (!scan.wire.getPattern().isEmpty()) {
            throw readsAllKeys("pattern");
        }
        if (scan.wire.getUserKeysOnly()) {
            throw readsAllKeys("user_keys_only");
        }
        if (range.isEmpty()) {
            throw KvException.invalid("end", "must come after start");
        }
        footprint.checkNotAdded(range);
        this.wanted = Math.min(scan.limit, Integer.MAX_VALUE) + footprint.deletedWithin(range);
    }

    private static KvException readsAllKeys(String option) {
        return KvException.invalid(option, "a transaction reads all keys of a range; filter its result instead");
    }

    @Override
    public CompletableFuture<List<Entry>> run(Job job) {
        if (scan.limit == 0) {
            return completedFuture(List.of());
        }
        List<Page> pages = new ArrayList<>();
        return routes(job)
                .thenCompose(routes -> {
                    Optional<KvException> refusal = refusal(routes.keys);
                    if (refusal.isPresent()) {
                        throw refusal.get();
                    }
                    return Page.first(requests, scan.limit(Math.min(wanted, KEYS_MAX + 1)))
                            .run(job);
                })
                .thenCompose(first -> first.visit(job, pages::add))
                .thenApply(last -> take(pages));
    }

    /** Refreshes routes that forbid the scan, because they may be those of a deleted keyspace of the other kind. */
    private CompletableFuture<Routes> routes(Job job) {
        RouteCache scope = requests.scope();
        return scope.await(job, requests.deadline())
                .thenCompose(cached -> refusal(cached.keys).isEmpty()
                        ? completedFuture(cached)
                        : Futures.recover(
                                scope.refresh(job, requests.deadline()), Miss.class, miss -> completedFuture(cached)));
    }

    private Optional<KvException> refusal(Keys keys) {
        if (keys.hashed() && scan.wire.getReverse()) {
            return Optional.of(KvException.invalid("reverse", "needs a range keyspace"));
        }
        if (keys.range(range).isEmpty()) {
            return Optional.of(KvException.invalid(
                    "prefix",
                    "in a hash keyspace, a transaction can scan only one hash tag, such as the prefix {user1}:;"
                            + " otherwise use a snapshot or a range keyspace"));
        }
        return Optional.empty();
    }

    private List<Entry> take(List<Page> pages) {
        List<Kv.KeyValue> found =
                pages.stream().flatMap(page -> page.rows.stream()).toList();
        if (found.size() > KEYS_MAX) {
            throw KvException.invalid(
                    "limit",
                    "a transaction reads at most " + KEYS_MAX + " keys of a range; use a snapshot to read more");
        }
        KeyRange covered =
                found.size() < wanted ? range : through(found.getLast().getKey());
        List<Entry> ascending = footprint.read(covered, found, pages.size());
        return (scan.wire.getReverse() ? ascending.reversed() : ascending)
                .stream().limit(scan.limit).toList();
    }

    /** Returns the part of the range that a scan has covered when it reaches this key. */
    private KeyRange through(ByteString last) {
        return scan.wire.getReverse()
                ? new KeyRange(new Bytes(last), range.end())
                : new KeyRange(range.start(), new Bytes(last.concat(ByteString.copyFrom(new byte[1]))));
    }
}
