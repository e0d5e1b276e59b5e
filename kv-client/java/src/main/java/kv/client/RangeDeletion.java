package kv.client;

import static java.util.concurrent.CompletableFuture.failedFuture;

import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import kv.v1.Kv;

/** Runs the steps of a range deletion, each of which is applied exactly once. Confined to the client's event loop. */
final class RangeDeletion implements Job.Work<RangeDeleted> {
    private final Requests requests;
    private final Kv.DeleteRangeRequest.Builder request;
    private long deleted;
    private long version;

    RangeDeletion(Requests requests, DeleteRange range) {
        this.requests = requests;
        this.request = range.wire.toBuilder();
    }

    @Override
    public CompletableFuture<RangeDeleted> run(Job job) {
        return Futures.recover(
                job.repeat(() -> step(job)),
                KvException.class,
                error -> failedFuture(deleted == 0 || request.getDryRun() ? error : error.afterDeleting(deleted)));
    }

    private CompletableFuture<Optional<RangeDeleted>> step(Job job) {
        Bytes first = new Bytes(request.getPrefix().concat(request.getStart()));
        Operation.Kind kind = request.getDryRun() ? Operation.Kind.READ : Operation.Kind.WRITE;
        return requests.execute(
                        Operation.Target.ALL_SHARDS,
                        List.of(first),
                        kind,
                        header -> Requests.call().setDeleteRange(request.setHeader(header)))
                .run(job)
                .thenApply(answer -> add(answer.reply().getDeleteRange()));
    }

    private Optional<RangeDeleted> add(Kv.DeleteRangeResponse step) {
        deleted += step.getDeleted();
        version = Math.max(version, step.getCommitTimestamp());
        request.setCursor(step.getCursor());
        return step.getCursor().isEmpty()
                ? Optional.of(new RangeDeleted(deleted, step.getAtomic(), version))
                : Optional.empty();
    }
}
