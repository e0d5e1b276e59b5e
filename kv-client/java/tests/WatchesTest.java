package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.protobuf.Any;
import com.google.rpc.ErrorInfo;
import io.grpc.Metadata;
import io.grpc.Status;
import java.time.Duration;
import java.util.List;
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

    @Test
    void aLostConnectionReleasesUnreadMessagesAndTheWatchResumesBeforeThem() throws InterruptedException {
        Core core = kv.requests.scope().core;
        Pipeline pipeline =
                core.jobs.await(job -> core.pool.get(node.address()).pipeline(job, Deadline.after(Fake.PATIENT)));
        emit(first, 2, "a2");
        emit(first, 3, "b3");
        first.call().close(Status.PERMISSION_DENIED, new Metadata());
        // This reply follows these messages on the same connection.
        node.reply(Kv.PipelineReply.newBuilder().setGet(Kv.GetResponse.getDefaultInstance()));
        assertEquals(Optional.empty(), kv.get("a"));

        core.jobs.loop.execute(() -> pipeline.end(false, "the test ends the connection"));
        Fake.await(() -> CompletableFuture.supplyAsync(pipeline.watches::isEmpty, core.jobs.loop)
                .join());

        CompletableFuture<Optional<Commit>> next = watcher.next();
        Puppet.Asked second = node.watches.take();
        assertEquals(List.of(at(1)), second.start().getAfterList());
        start(second, 1);
        emit(second, 2, "a2");
        assertEquals(List.of("a2"), keys(next));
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
