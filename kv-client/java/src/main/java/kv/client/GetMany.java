package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.TreeMap;
import java.util.TreeSet;
import java.util.concurrent.CompletableFuture;
import kv.v1.Kv;

/** Reads many keys, querying their shards in parallel. Confined to the client's event loop. */
final class GetMany {
    /** Of one request. */
    static final int KEYS_MAX = 4096;

    private final Requests requests;
    private final Map<Bytes, Entry> found = new HashMap<>();
    private final List<Bytes> ungrouped;
    private final FanOut fanOut = new FanOut();

    private GetMany(Requests requests, List<Bytes> keys) {
        this.requests = requests;
        this.ungrouped = new ArrayList<>(new TreeSet<>(keys));
    }

    /** One answer for each key, in their order. */
    static Job.Work<List<Optional<Entry>>> of(Requests requests, List<Bytes> asked) {
        List<Bytes> keys = asked.stream().map(key -> requireNonNull(key, "key")).toList();
        GetMany many = new GetMany(requests.until(requests.deadline()), keys);
        return job -> job.repeat(() -> many.round(job))
                .thenApply(found -> keys.stream()
                        .map(key -> Optional.ofNullable(found.get(key)))
                        .toList());
    }

    /** Those that exist of keys in one shard, at one moment; fails with CROSS_SHARD otherwise. */
    static Job.Work<List<Entry>> together(Requests requests, List<Bytes> keys) {
        var request = Kv.BatchGetRequest.newBuilder().setRead(requests.read().wire);
        keys.forEach(key -> request.addKeys(key.wire));
        return requests.execute(
                        Operation.Target.ONE_SHARD,
                        keys,
                        requests.read().kind(),
                        header -> Requests.call().setBatchGet(request.setHeader(header)))
                .map(answer -> answer.reply().getBatchGet().getEntriesList().stream()
                        .map(Entry::of)
                        .toList());
    }

    /** What a node says of the keys together, not of one of them: one answer does not hold their values. */
    static boolean isTooMuch(KvException error) {
        return error instanceof KvException.InvalidRequest && error.getMessage().startsWith("invalid request: keys: ");
    }

    private CompletableFuture<Optional<Map<Bytes, Entry>>> round(Job job) {
        if (ungrouped.isEmpty()) {
            return completedFuture(Optional.of(found));
        }
        return requests.scope().await(job, requests.deadline()).thenCompose(routes -> {
            group(routes);
            return job.nested(this::readAll).thenApply(all -> Optional.empty());
        });
    }

    /** The first error stops the job, and with it the other reads. */
    private CompletableFuture<Boolean> readAll(Job job) {
        return fanOut.run(part -> read(job, part)).whenComplete((done, error) -> {
            if (error != null) {
                job.stop(KvException.cancelled());
            }
        });
    }

    /** What lies in no known shard is kept together, and its request finds out more. */
    private void group(Routes routes) {
        Map<Long, List<Bytes>> shards = new TreeMap<>();
        for (Bytes key : ungrouped) {
            Routes.Route route = routes.of(key);
            shards.computeIfAbsent(route == null ? 0 : route.shard, shard -> new ArrayList<>())
                    .add(key);
        }
        ungrouped.clear();
        for (List<Bytes> keys : shards.values()) {
            Routes.Route route = routes.of(keys.getFirst());
            add(route == null ? 0 : route.leader, keys);
        }
    }

    /** Adds the keys of one shard in parts that fit one request each. */
    private void add(long node, List<Bytes> keys) {
        if (keys.size() > KEYS_MAX
                || (keys.size() > 1 && keys.stream().mapToLong(Bytes::size).sum() > FanOut.PART_BYTES_MAX)) {
            addHalves(node, keys);
        } else {
            fanOut.add(new FanOut.Part(node, keys));
        }
    }

    private void addHalves(long node, List<Bytes> keys) {
        add(node, keys.subList(0, keys.size() / 2));
        add(node, keys.subList(keys.size() / 2, keys.size()));
    }

    private CompletableFuture<Boolean> read(Job job, FanOut.Part part) {
        List<Bytes> keys = part.keys();
        var read = together(requests, keys).run(job).thenApply(entries -> {
            entries.forEach(entry -> found.put(entry.key(), entry));
            return true;
        });
        return Futures.recover(read, KvException.class, error -> {
            if (error.reason().equals("CROSS_SHARD")) {
                // The shard was split meanwhile.
                return completedFuture(ungrouped.addAll(keys));
            }
            if (keys.size() == 1 || !isTooMuch(error)) {
                return failedFuture(error);
            }
            addHalves(part.node(), keys);
            return completedFuture(true);
        });
    }
}
