package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/** Creates, lists, resets and deletes consumer groups. {@link Membership} joins them. */
record GroupStore(Requests requests, ConsumerRequest request) {
    static Job.Work<List<ConsumerGroup>> list(Requests requests) {
        return Page.list(requests, ConsumerGroup.KEY_PREFIX)
                .map(entries -> entries.stream()
                        .flatMap(entry -> ConsumerGroup.parse(entry).stream())
                        .sorted(Comparator.comparing(ConsumerGroup::name))
                        .toList());
    }

    /** Reads the group's definition, and creates the group if it does not exist. */
    CompletableFuture<ConsumerGroup> define(Job job) {
        CompletableFuture<ConsumerGroup> defined = job.repeat(
                () -> read(job).thenCompose(found -> found.isPresent() ? completedFuture(found) : create(job)));
        return defined.thenApply(group -> {
            Bytes asked = request.prefix().orElse(group.prefix());
            if (!asked.equals(group.prefix())) {
                throw KvException.invalid(
                        "prefix",
                        "consumer \"%s\" watches the prefix \"%s\", not \"%s\""
                                .formatted(group.name(), group.prefix(), asked));
            }
            return group;
        });
    }

    /** Returns the error for a member of {@code joined} if the stored definition is absent or another. */
    CompletableFuture<Optional<KvException>> staleness(Job job, ConsumerGroup joined) {
        return requests.withReads(ReadMode.LINEARIZABLE).get(key()).run(job).thenApply(found -> {
            if (found.isEmpty()) {
                return Optional.of(joined.deleted());
            }
            return found.get().value().equals(joined.value()) ? Optional.empty() : Optional.of(joined.replaced());
        });
    }

    CompletableFuture<Boolean> reset(Job job) {
        return ifDefined(job, group -> start(job, group, new Batch().require(group.isDefined())));
    }

    CompletableFuture<Boolean> delete(Job job) {
        return ifDefined(
                job,
                group -> Page.list(requests, key().text()).run(job).thenCompose(entries -> {
                    Batch batch = new Batch().require(group.isDefined());
                    for (Entry entry : entries) {
                        if (entry.key().text().startsWith(group.membersKey() + ":")) {
                            throw KvException.refused("consumer \"" + group.name() + "\" has members: stop them first");
                        }
                        if (ConsumerGroup.isState(entry.key())) {
                            batch.delete(entry.key());
                        }
                    }
                    return requests.write(batch).run(job).thenApply(WriteResult::applied);
                }));
    }

    private Bytes key() {
        return ConsumerGroup.key(request.name());
    }

    private CompletableFuture<Optional<ConsumerGroup>> read(Job job) {
        return requests.withReads(ReadMode.LINEARIZABLE)
                .get(key())
                .run(job)
                .thenApply(found -> found.map(GroupStore::parse));
    }

    private static ConsumerGroup parse(Entry entry) {
        return ConsumerGroup.parse(entry)
                .orElseThrow(() ->
                        KvException.invalid("name", "key " + entry.key() + " is not a valid consumer definition"));
    }

    private CompletableFuture<Boolean> ifDefined(Job job, Function<ConsumerGroup, CompletableFuture<Boolean>> change) {
        return read(job).thenCompose(found -> found.map(change).orElse(completedFuture(false)));
    }

    /** Returns empty if another client created the group first. */
    private CompletableFuture<Optional<ConsumerGroup>> create(Job job) {
        var group = new ConsumerGroup(request.name(), request.prefix().orElse(Bytes.EMPTY), request.partitions());
        Batch batch = new Batch().require(Condition.absent(key())).put(key(), group.value());
        return start(job, group, batch).thenApply(applied -> applied ? Optional.of(group) : Optional.empty());
    }

    /** Adds the start positions of all partitions to a batch, and writes it. */
    private CompletableFuture<Boolean> start(Job job, ConsumerGroup group, Batch batch) {
        List<CompletableFuture<Batch>> positions = new ArrayList<>();
        for (int partition = 0; partition < group.partitions(); partition++) {
            Bytes key = group.positionKey(partition);
            Watch watch = group.watch(partition, request.after().orElse(Position.NONE));
            positions.add(Watching.start(requests, watch.keysOnly()).run(job).thenApply(watching -> {
                watching.close();
                return batch.put(key, Bytes.of(watching.unread.taken().toBytes()));
            }));
        }
        return Futures.all(positions)
                .thenCompose(all -> requests.write(batch).run(job))
                .thenApply(WriteResult::applied);
    }
}
