package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.protobuf.Any;
import com.google.rpc.ErrorInfo;
import io.grpc.Metadata;
import io.grpc.ServerCall;
import io.grpc.Status;
import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import kv.v1.Kv;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** A watch loses and repeats nothing, whatever its node and its reader do. */
final class WatchesTest {
    private final Puppet node = new Puppet();
    private final KvClient kv = Fake.patient(node.address())
            .credentials(Credentials.password("ann", "secret"))
            .build();
    private final AsyncWatcher watcher;
    private final Puppet.Asked first;

    WatchesTest() throws InterruptedException {
        CompletableFuture<AsyncWatcher> starting = kv.async().watch(Watch.all());
        first = node.watches.take();
        start(first, 1);
        watcher = starting.join();
    }

    @AfterEach
    void close() {
        kv.close();
        node.close();
    }

    private static Kv.WatchPosition at(long place) {
        return Kv.WatchPosition.newBuilder().setPlace(place).build();
    }

    private static void start(Puppet.Asked watch, long place) {
        watch.send(Kv.WatchResponse.newBuilder()
                .setStarted(Kv.WatchStarted.newBuilder().addPositions(at(place))));
    }

    /** Each key is a letter and its place. Without a place to reach, the next message goes on. */
    private static void emit(Puppet.Asked watch, long reached, String... keys) {
        var changes = reached == 0
                ? Kv.WatchChanges.newBuilder().setGoesOn(true)
                : Kv.WatchChanges.newBuilder().setPosition(at(reached));
        for (String key : keys) {
            changes.addChanges(Kv.KeyChange.newBuilder()
                    .setPlace(Long.parseLong(key.substring(1)))
                    .setEntry(Kv.KeyValue.newBuilder().setKey(Bytes.of(key).wire)));
        }
        watch.send(Kv.WatchResponse.newBuilder().setChanges(changes));
    }

    private static void end(Puppet.Asked watch, String reason) {
        var info = ErrorInfo.newBuilder().setDomain("kv.v1").setReason(reason).build();
        watch.send(
                Kv.WatchResponse.newBuilder().setEnded(Kv.Failure.newBuilder().addDetails(Any.pack(info))));
    }

    private static List<String> keys(CompletableFuture<Optional<Commit>> next) {
        return next.join().orElseThrow().events().stream()
                .map(event -> event.key().text())
                .toList();
    }

    private record Started(AsyncWatcher watcher, Puppet.Asked asked) {}

    private Started startAnother() throws InterruptedException {
        CompletableFuture<AsyncWatcher> starting = kv.async().keyspace("other").watch(Watch.all());
        Puppet.Asked asked = node.watches.take();
        start(asked, 1);
        return new Started(starting.join(), asked);
    }

    @Test
    void aLostConnectionClosesItsStreamAndTheWatchResumesAfterItsBuffer() throws InterruptedException {
        Core core = kv.requests.scope().core;
        Pipeline pipeline =
                core.jobs.await(job -> core.pool.get(node.address()).pipeline(job, Deadline.after(Fake.PATIENT)));
        Started other = startAnother();
        emit(first, 2, "a2");
        emit(first, 0, "b3");
        emit(other.asked, 2, "x2");
        assertEquals(List.of("x2"), keys(other.watcher.next()));

        core.jobs.loop.execute(() -> pipeline.end(false, "the test ends the connection"));
        Fake.await(() -> CompletableFuture.supplyAsync(pipeline.watches::isEmpty, core.jobs.loop)
                .join());

        assertEquals(List.of("a2"), keys(watcher.next()));
        CompletableFuture<Optional<Commit>> next = watcher.next();
        Puppet.Asked second = node.watches.take();
        assertEquals(List.of(at(2)), second.start().getAfterList());
        start(second, 2);
        emit(second, 3, "b3");
        assertEquals(List.of("b3"), keys(next));
    }

    @Test
    void watchesShareAStreamAndEndAlone() throws InterruptedException {
        Started closed = startAnother();
        Started failed = startAnother();
        assertSame(first.call(), closed.asked.call());
        emit(first, 0, "a2");
        emit(failed.asked, 2, "x2");
        end(failed.asked, "POSITION_COLLECTED");
        closed.watcher.close();
        assertEquals(closed.asked.id(), node.stoppedWatches.take());
        emit(first, 2, "b2");
        assertEquals(List.of("a2", "b2"), keys(watcher.next()));
        assertEquals(List.of("x2"), keys(failed.watcher.next()));
        assertInstanceOf(KvException.PositionCollected.class, Fake.failure(failed.watcher.next()));
    }

    @Test
    void closedAndFailedWatchesReturnTheirMemory() throws InterruptedException {
        WatchMemory memory = kv.requests.scope().core.watchMemory;
        Started failed = startAnother();
        emit(first, 3, "a2", "b3");
        emit(failed.asked, 2, "x2");
        end(failed.asked, "POSITION_COLLECTED");
        assertEquals(List.of("x2"), keys(failed.watcher.next()));
        assertInstanceOf(KvException.PositionCollected.class, Fake.failure(failed.watcher.next()));
        assertEquals(List.of("a2"), keys(watcher.next()));
        assertNotEquals(0, memory.bytes());
        watcher.close();
        Fake.await(() -> memory.bytes() == 0);
        assertEquals(List.of(at(2)), watcher.position().parts);
    }

    @Test
    void aFullWatchIsStoppedAndResumesWhenItHasBeenRead() throws InterruptedException {
        Started other = startAnother();
        var large = Kv.KeyValue.newBuilder()
                .setKey(Bytes.of("a2").wire)
                .setValue(Bytes.of(new byte[Unread.BYTES_MAX]).wire);
        first.send(Kv.WatchResponse.newBuilder()
                .setChanges(Kv.WatchChanges.newBuilder()
                        .setGoesOn(true)
                        .addChanges(Kv.KeyChange.newBuilder().setPlace(2).setEntry(large))));
        emit(first, 2, "b2");
        assertEquals(first.id(), node.stoppedWatches.take());
        emit(first, 3, "z3");
        emit(other.asked, 2, "x2");
        assertEquals(List.of("x2"), keys(other.watcher.next()));

        assertEquals(List.of(at(1)), watcher.position().parts);
        assertEquals(List.of("a2", "b2"), keys(watcher.next()));
        var next = watcher.next();
        Puppet.Asked resumed = node.watches.take();
        assertNotEquals(first.id(), resumed.id());
        assertEquals(List.of(at(2)), resumed.start().getAfterList());
        end(first, "POSITION_COLLECTED");
        start(resumed, 2);
        emit(resumed, 3, "c3");
        assertEquals(List.of("c3"), keys(next));
    }

    @Test
    void progressMovesAnUnreadWatchWithoutFillingIt() throws InterruptedException {
        Started other = startAnother();
        emit(first, 2, "a2");
        for (int place = 3; place <= 5000; place++) {
            emit(first, place);
        }
        emit(other.asked, 2, "x2");
        assertEquals(List.of("x2"), keys(other.watcher.next()));
        assertEquals(List.of(at(1)), watcher.position().parts);
        assertEquals(List.of("a2"), keys(watcher.next()));
        assertEquals(List.of(at(5000)), watcher.position().parts);
    }

    @Test
    void aCancelledOrOversizedStartLeavesTheStreamOpen() throws InterruptedException {
        var cancelled = kv.async().watch(Watch.all());
        long id = node.watches.take().id();
        assertTrue(cancelled.cancel(false));
        assertEquals(id, node.stoppedWatches.take());
        var oversized = kv.async().watch(Watch.key(Bytes.of(new byte[Rpc.MESSAGE_BYTES_MAX])));
        assertInstanceOf(KvException.InvalidRequest.class, Fake.failure(oversized));
        emit(first, 2, "a2");
        assertEquals(List.of("a2"), keys(watcher.next()));
    }

    @Test
    void aFullStreamIsFollowedByAnother() throws InterruptedException {
        for (int watch = 0; watch < WatchStream.WATCHES_MAX; watch++) {
            var _ = kv.async().watch(Watch.all());
        }
        Map<ServerCall<?, ?>, Integer> streams = new HashMap<>(Map.of(first.call(), 1));
        for (int watch = 0; watch < WatchStream.WATCHES_MAX; watch++) {
            streams.merge(node.watches.take().call(), 1, Integer::sum);
        }
        assertEquals(
                List.of(1, WatchStream.WATCHES_MAX),
                streams.values().stream().sorted().toList());
    }

    @Test
    void thePositionIsThatOfWhatTheCallerHasTaken() {
        emit(first, 9, "a2", "b2", "c3");
        assertEquals(List.of("a2", "b2"), keys(watcher.next()));
        assertEquals(List.of(at(2)), watcher.position().parts);
        assertEquals(List.of("c3"), keys(watcher.next()));
        assertEquals(List.of(at(9)), watcher.position().parts);
    }

    @Test
    void aCommitThatIsCutOffComesWholeAndOnceFromWhereTheWatchWas() throws InterruptedException {
        emit(first, 2, "a2");
        emit(first, 0, "b3");
        first.call().close(Status.UNAVAILABLE, new Metadata());
        assertEquals(List.of("a2"), keys(watcher.next()));
        var next = watcher.next();
        Puppet.Asked second = node.watches.take();
        assertEquals(List.of(at(2)), second.start().getAfterList());
        start(second, 2);
        emit(second, 0, "b3");
        emit(second, 3, "c3");
        assertEquals(List.of("b3", "c3"), keys(next));
    }

    @Test
    void futuresThatAreCancelledLoseNoCommit() {
        for (int place = 2; place < 300; place++) {
            var next = watcher.next();
            emit(first, place, "a" + place);
            assertEquals(List.of("a" + place), keys(next.cancel(false) ? watcher.next() : next));
        }
    }

    @Test
    void aWaitThatWasGivenUpDoesNotHangTheOneThatItsCallbackBegins() throws InterruptedException {
        Jobs jobs = kv.requests.jobs();
        var old = watcher.next();
        CompletableFuture<Boolean> busy = new CompletableFuture<>();
        jobs.loop.execute(busy::join);
        emit(first, 2);
        // That nothing has changed comes to the loop first, then the new wait, and last that the old one is given up.
        Fake.await(Deadline.after(Duration.ofMillis(300))::isOver);
        var next = old.exceptionallyCompose(cancelled -> {
            var again = watcher.next();
            busy.complete(true);
            jobs.await(job -> job.sleep(0));
            return again;
        });
        assertTrue(old.cancel(false));
        jobs.await(job -> job.sleep(0));
        emit(first, 3, "a3");
        assertEquals(List.of("a3"), keys(next.orTimeout(Fake.PATIENT.toSeconds(), TimeUnit.SECONDS)));
    }

    @Test
    void aClientThatOnlyWatchesAsksForTheOtherNodes() throws InterruptedException {
        // Only the routes tell which cluster it is.
        Fake.await(() -> kv.clusterId().isPresent());
    }

    @Test
    void aNodeThatFallsSilentIsLeft() throws InterruptedException {
        node.answersPings.set(false);
        var next = watcher.next();
        assertEquals(List.of(at(1)), node.watches.take().start().getAfterList());
        assertFalse(next.isDone());
    }

    @Test
    void aTokenThatIsRefusedIsRenewed() throws InterruptedException {
        // One that was given a moment ago is not.
        Deadline aged = Deadline.after(Duration.ofSeconds(1));
        Fake.await(aged::isOver);
        var next = watcher.next();
        Puppet.Asked asked = first;
        while (asked.authorization().equals("Bearer token1")) {
            end(asked, "UNAUTHENTICATED");
            asked = node.watches.take();
        }
        assertEquals("Bearer token2", asked.authorization());
        start(asked, 1);
        emit(asked, 2, "a2");
        assertEquals(List.of("a2"), keys(next));
    }

    @Test
    void aPositionThatIsCollectedEndsIt() {
        end(first, "POSITION_COLLECTED");
        assertInstanceOf(KvException.PositionCollected.class, Fake.failure(watcher.next()));
        assertInstanceOf(KvException.PositionCollected.class, Fake.failure(watcher.next()));
    }

    @Test
    void closingItEndsTheWaitAndTheStream() throws InterruptedException {
        var next = watcher.next();
        watcher.close();
        assertEquals(Optional.empty(), next.join());
        Fake.await(first.call()::isCancelled);
    }

    @Test
    void aWatchAfterAVersionNeedsAConfirmationAndResumesByItsPosition() throws InterruptedException {
        var ignored = kv.async().watch(Watch.all().afterVersion(9));
        start(node.watches.take(), 1);
        assertEquals(
                "REFUSED",
                assertInstanceOf(KvException.class, Fake.failure(ignored)).reason());

        var confirmed = kv.async().watch(Watch.all().afterVersion(9));
        Puppet.Asked asked = node.watches.take();
        assertEquals(9, asked.start().getAfterTimestamp());
        asked.send(Kv.WatchResponse.newBuilder()
                .setStarted(Kv.WatchStarted.newBuilder().addPositions(at(9)).setAfterTimestamp(9)));
        var next = confirmed.join().next();
        end(asked, "NOT_READY");
        Puppet.Asked resumed = node.watches.take();
        assertEquals(0, resumed.start().getAfterTimestamp());
        assertEquals(List.of(at(9)), resumed.start().getAfterList());
        start(resumed, 9);
        emit(resumed, 10, "a10");
        assertTrue(next.join().isPresent());
    }

    @Test
    void aLockWaiterOutlastsTheCompactionOfItsWatch() throws InterruptedException {
        node.reply(Kv.PipelineReply.newBuilder()
                .setBatchWrite(
                        Kv.BatchWriteResponse.newBuilder().setSucceeded(true).setCommitTimestamp(2)));
        var holder =
                Kv.KeyValue.newBuilder().setKey(Bytes.of("lock:{a}:0").wire).setCommitTimestamp(1);
        CompletableFuture<Lock> lock = kv.async().lock(LockRequest.named("a").ttl(Duration.ofHours(1)));
        var claim = node.calls.take().getBatchWrite().getOperations(1).getPut();
        var own = Kv.KeyValue.newBuilder().setKey(claim.getKey()).setCommitTimestamp(2);
        for (int read = 0; read < 2; read++) {
            node.reply(Kv.PipelineReply.newBuilder()
                    .setScan(Kv.ScanResponse.newBuilder().addEntries(holder).addEntries(own)));
        }
        node.reply(Kv.PipelineReply.newBuilder()
                .setScan(Kv.ScanResponse.newBuilder().addEntries(own)));
        Puppet.Asked compacted = node.watches.take();
        start(compacted, 1);
        end(compacted, "POSITION_COLLECTED");
        Fake.await(() -> lock.isDone() || !node.watches.isEmpty());
        assertFalse(lock.isDone());
        start(node.watches.take(), 2);
        assertEquals(2, lock.join().token());
    }
}
