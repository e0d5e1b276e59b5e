package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.failedFuture;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Function;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/**
 * Builds the data requests that the blocking and asynchronous clients submit to the event loop. Arguments are
 * validated, and the timeout starts, on the caller's thread.
 *
 * @param until in a transaction, the deadline that all requests share
 * @param reserve in a retried transaction, the id for which the keys that it reads are reserved
 * @param bound in a transaction that reads a snapshot, the keyspace of that snapshot
 */
record Requests(
        RouteCache scope,
        Duration timeout,
        ReadMode read,
        @Nullable Deadline until,
        long reserve,
        @Nullable KeyspaceIdentity bound) {
    private static final long SNAPSHOT_MS_MAX = 3_600_000;

    Requests(RouteCache scope, Duration timeout) {
        this(scope, timeout, ReadMode.LINEARIZABLE, null, 0, null);
    }

    Jobs jobs() {
        return scope.core.jobs;
    }

    Requests in(String keyspace) {
        return new Requests(scope.core.scope(keyspace), timeout, read, until, reserve, bound);
    }

    Requests withTimeout(Duration other) {
        return new Requests(scope, Durations.positive("timeout", other), read, until, reserve, bound);
    }

    Requests withReads(ReadMode other) {
        return new Requests(scope, timeout, requireNonNull(other, "read mode"), until, reserve, bound);
    }

    Requests until(Deadline deadline) {
        return new Requests(scope, timeout, read, deadline, reserve, bound);
    }

    Requests reserving(long number) {
        return new Requests(scope, timeout, read, until, number, bound);
    }

    Requests boundTo(@Nullable KeyspaceIdentity keyspace) {
        return new Requests(scope, timeout, read, until, reserve, keyspace);
    }

    Deadline deadline() {
        return until == null ? Deadline.after(timeout) : until;
    }

    Job.Work<Execute.Answer> execute(
            Operation.Target target,
            List<Bytes> keys,
            Operation.Kind kind,
            Function<Kv.RequestHeader.Builder, Kv.PipelineCall.Builder> message) {
        var operation = new Operation(
                target, keys, kind, deadline(), bound, header -> message.apply(header.setReserve(reserve)));
        return job -> Execute.run(scope, job, operation);
    }

    private Job.Work<Kv.PipelineReply> onKey(
            Bytes key, Operation.Kind kind, Function<Kv.RequestHeader.Builder, Kv.PipelineCall.Builder> message) {
        return execute(Operation.Target.ONE_SHARD, List.of(requireNonNull(key, "key")), kind, message)
                .map(Execute.Answer::reply);
    }

    static Kv.PipelineCall.Builder call() {
        return Kv.PipelineCall.newBuilder();
    }

    /** Reads a key with its expiry. */
    Job.Work<Optional<Kv.KeyValue>> row(Bytes key) {
        return onKey(
                        key,
                        read.kind(),
                        header -> call().setGet(Kv.GetRequest.newBuilder()
                                .setHeader(header)
                                .setKey(key.wire)
                                .setRead(read.wire)))
                .map(Kv.PipelineReply::getGet)
                .map(found -> found.hasEntry() ? Optional.of(found.getEntry()) : Optional.empty());
    }

    Job.Work<Optional<Entry>> get(Bytes key) {
        return row(key).map(found -> found.map(Entry::of));
    }

    Job.Work<TimeToLive> timeToLive(Bytes key) {
        return row(key).map(found -> new TimeToLive(
                found.isPresent(), found.filter(Kv.KeyValue::hasTtlMs).map(row -> Duration.ofMillis(row.getTtlMs()))));
    }

    Job.Work<Long> put(Bytes key, Bytes value, Expiry expiry) {
        var put = Kv.PutRequest.newBuilder()
                .setKey(requireNonNull(key, "key").wire)
                .setValue(requireNonNull(value, "value").wire);
        expiry.into(put::setExpiry);
        return onKey(key, Operation.Kind.WRITE, header -> call().setPut(put.setHeader(header)))
                .map(reply -> reply.getPut().getCommitTimestamp());
    }

    Job.Work<Deleted> delete(Bytes key) {
        return onKey(
                        key,
                        Operation.Kind.WRITE,
                        header -> call().setDelete(Kv.DeleteRequest.newBuilder()
                                .setHeader(header)
                                .setKey(key.wire)))
                .map(reply -> new Deleted(
                        reply.getDelete().getCommitTimestamp(),
                        reply.getDelete().getDeleted()));
    }

    Job.Work<Incremented> increment(Bytes key, long delta, Expiry expiry) {
        var request = Kv.IncrementRequest.newBuilder()
                .setKey(requireNonNull(key, "key").wire)
                .setDelta(delta);
        expiry.into(request::setExpiry);
        return onKey(key, Operation.Kind.WRITE, header -> call().setIncrement(request.setHeader(header)))
                .map(Kv.PipelineReply::getIncrement)
                .map(done -> new Incremented(done.getValue(), done.getCommitTimestamp()));
    }

    /** Without a value it deletes. */
    Job.Work<WriteResult> compareAndSet(Condition condition, Optional<Bytes> value, Expiry expiry) {
        var request = Kv.CompareAndSetRequest.newBuilder().setCondition(condition.wire);
        value.ifPresent(bytes -> request.setNewValue(bytes.wire));
        expiry.into(request::setExpiry);
        return onKey(
                        new Bytes(condition.wire.getKey()),
                        Operation.Kind.WRITE,
                        header -> call().setCompareAndSet(request.setHeader(header)))
                .map(Kv.PipelineReply::getCompareAndSet)
                .map(done -> done.getSucceeded()
                        ? WriteResult.appliedAt(done.getCommitTimestamp())
                        : WriteResult.refused(0, Entry.of(done.hasCurrent(), done.getCurrent())));
    }

    Job.Work<WriteResult> write(Batch batch) {
        return writeWithValues(batch).map(Added::result);
    }

    Job.Work<Added> writeWithValues(Batch batch) {
        Kv.BatchWriteRequest request = batch.build();
        List<Bytes> keys = keysOf(request);
        if (keys.isEmpty()) {
            return job -> failedFuture(KvException.invalid("operations", "a batch needs at least one operation"));
        }
        return execute(
                        Operation.Target.SPREAD,
                        keys,
                        Operation.Kind.WRITE,
                        header -> call().setBatchWrite(request.toBuilder().setHeader(header)))
                .map(answer -> resultOf(request, answer.reply().getBatchWrite()));
    }

    private static Added resultOf(Kv.BatchWriteRequest request, Kv.BatchWriteResponse done) {
        if (done.hasBoundViolation()) {
            Kv.BoundViolation violation = done.getBoundViolation();
            throw KvException.outOfBounds(
                    violation, request.getOperations(violation.getOperation()).getAdd());
        }
        WriteResult result = done.getSucceeded()
                ? WriteResult.appliedAt(done.getCommitTimestamp())
                : WriteResult.refused(done.getFailedCondition(), Entry.of(done.hasCurrent(), done.getCurrent()));
        return new Added(result, done.getValuesList());
    }

    private static List<Bytes> keysOf(Kv.BatchWriteRequest request) {
        List<Bytes> keys = new ArrayList<>();
        for (Kv.Condition condition : request.getConditionsList()) {
            keys.add(new Bytes(condition.getKey()));
            if (condition.hasNoOthersBefore()) {
                // About the last key of a range, which tells whether other shards take part.
                ByteString end = condition.getNoOthersBefore();
                keys.add(end.isEmpty() ? Bytes.of(new byte[] {-1}) : new Bytes(end));
            }
        }
        for (Kv.WriteOperation write : request.getOperationsList()) {
            keys.add(new Bytes(
                    switch (write.getOperationCase()) {
                        case PUT -> write.getPut().getKey();
                        case DELETE -> write.getDelete().getKey();
                        case ADD -> write.getAdd().getKey();
                        default -> write.getExpire().getKey();
                    }));
        }
        return keys;
    }

    Job.Work<Boolean> expire(Bytes key, Expiry expiry) {
        return write(new Batch().require(Condition.exists(key)).expire(key, expiry))
                .map(WriteResult::applied);
    }

    Job.Work<Long> snapshot(Duration keep) {
        return pinSnapshot(keep).map(PinnedSnapshot::at);
    }

    /** Any node can lead it. */
    Job.Work<PinnedSnapshot> pinSnapshot(Duration keep) {
        long pinId = ThreadLocalRandom.current().nextLong() | 1;
        var request = Kv.TakeSnapshotRequest.newBuilder()
                .setPin(Kv.SnapshotPin.newBuilder().setId(pinId))
                .setKeepMs(Math.min(Durations.millis("keep", keep), SNAPSHOT_MS_MAX));
        return onKey(Bytes.EMPTY, Operation.Kind.WRITE, header -> call().setTakeSnapshot(request.setHeader(header)))
                .map(reply -> new PinnedSnapshot(reply.getTakeSnapshot().getSnapshotTimestamp(), pinId));
    }

    Job.Work<Boolean> releaseSnapshot(PinnedSnapshot snapshot) {
        var request = Kv.ReleaseSnapshotRequest.newBuilder().setPinId(snapshot.pinId());
        return onKey(Bytes.EMPTY, Operation.Kind.WRITE, header -> call().setReleaseSnapshot(request.setHeader(header)))
                .map(reply -> true);
    }

    /** Waits for a transaction's turn at these keys; without keys, ends it. All ask the same node. */
    Job.Work<Boolean> turn(Collection<Bytes> keys) {
        var request = Kv.TakeTurnRequest.newBuilder();
        keys.forEach(key -> request.addKeys(key.wire));
        return onKey(Bytes.EMPTY, Operation.Kind.READ, header -> call().setTakeTurn(request.setHeader(header)))
                .map(reply -> true);
    }
}
