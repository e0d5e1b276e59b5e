package kv.client;

import java.util.ArrayDeque;
import java.util.Comparator;
import java.util.Deque;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/**
 * Decides which parts of a read of many shards are in flight. Small parts go at once, because the parts for one node
 * share a message. Confined to the client's event loop.
 *
 * <p>Invariants: a node has at most {@link #PARTS_PER_NODE_MAX} parts in flight; all parts in flight stay within
 * {@link #BYTES_MAX}; the parts of a node start in order.
 */
final class FanOut {
    private static final int PARTS_PER_NODE_MAX = 16;

    /** Reads count with the largest possible response: 64 parts, or more if they have one key each. */
    private static final long BYTES_MAX = 256 << 20;

    /** An upper bound on a key with its value, also in an etcd keyspace. */
    private static final long ENTRY_BYTES_MAX = 2 << 20;

    /** An upper bound on the request and on the response of one part. */
    static final long PART_BYTES_MAX = 4 << 20;

    /** The keys of one request, and their shard's leader. Parts without a known leader count as parts of one node. */
    record Part(long node, List<Bytes> keys) {
        long bytes() {
            return Math.min(keys.size() * ENTRY_BYTES_MAX, PART_BYTES_MAX);
        }
    }

    private static final class NodeQueue {
        final Deque<Part> waiting = new ArrayDeque<>();
        int inFlight;
    }

    private final Map<Long, NodeQueue> nodes = new TreeMap<>();
    private long bytes;

    void add(Part part) {
        queueOf(part).waiting.add(part);
    }

    /** Takes a part that may start. The least busy node goes first, so that large parts use all nodes. */
    Optional<Part> start() {
        Optional<Part> chosen = nodes.values().stream()
                .filter(queue -> queue.inFlight < PARTS_PER_NODE_MAX && !queue.waiting.isEmpty())
                .filter(queue -> bytes + queue.waiting.element().bytes() <= BYTES_MAX)
                .min(Comparator.comparingInt(queue -> queue.inFlight))
                .map(queue -> queue.waiting.remove());
        chosen.ifPresent(part -> {
            queueOf(part).inFlight++;
            bytes += part.bytes();
        });
        return chosen;
    }

    void finish(Part part) {
        queueOf(part).inFlight--;
        bytes -= part.bytes();
    }

    /** Reads each part as soon as it may start, also those that a read adds. After an error, no further part starts. */
    CompletableFuture<Boolean> run(Function<Part, CompletableFuture<Boolean>> read) {
        CompletableFuture<Boolean> done = new CompletableFuture<>();
        fill(read, done);
        return done;
    }

    private void fill(Function<Part, CompletableFuture<Boolean>> read, CompletableFuture<Boolean> done) {
        while (!done.isDone()) {
            Part part = start().orElse(null);
            if (part == null) {
                break;
            }
            Futures.then(
                    Futures.attempt(() -> read.apply(part)),
                    result -> {
                        finish(part);
                        fill(read, done);
                    },
                    done::completeExceptionally);
        }
        if (bytes == 0) {
            done.complete(true);
        }
    }

    private NodeQueue queueOf(Part part) {
        return nodes.computeIfAbsent(part.node(), node -> new NodeQueue());
    }
}
