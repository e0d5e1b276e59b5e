package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.protobuf.Any;
import com.google.protobuf.Message;
import com.google.rpc.ErrorInfo;
import io.grpc.Grpc;
import io.grpc.InsecureChannelCredentials;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Function;
import kv.v1.Kv;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** How long a write is sent again, against a node that moves the client's wall clock. */
final class ResendWindowTest {
    private static final Duration TIMEOUT = Duration.ofMinutes(20);
    private static final String UNKNOWN = "OUTCOME_UNKNOWN";
    private static final List<Function<AsyncKeyspace, CompletableFuture<?>>> WRITES = List.of(
            kv -> kv.put("k", "v"),
            kv -> kv.delete("k"),
            kv -> kv.increment("k", 1),
            kv -> kv.compareAndSet(Condition.absent("k"), "v"),
            kv -> kv.write(new Batch().put("k", "v")),
            kv -> kv.deletePrefix("k"),
            kv -> kv.snapshot(Duration.ofMinutes(1)));

    private final AtomicLong skippedSeconds = new AtomicLong();
    private final Puppet node = new Puppet();
    private final KvClient client = Fake.patient(node.address())
            .timeout(TIMEOUT)
            .attemptTimeout(TIMEOUT)
            .wallClock(() -> Instant.now().plusSeconds(skippedSeconds.get()))
            .build();

    @AfterEach
    void close() {
        client.close();
        node.close();
    }

    /** Waits for an attempt, lets time pass, and fails the attempt. Returns its header. */
    private Kv.RequestHeader failAfter(long seconds, String reason) throws InterruptedException {
        Kv.PipelineCall call = node.calls.take();
        skippedSeconds.addAndGet(seconds);
        var info = ErrorInfo.newBuilder()
                .setDomain("kv.v1")
                .setReason(reason)
                .putMetadata("outcome", reason.equals(UNKNOWN) ? "UNKNOWN" : "NOT_APPLIED");
        node.reply(
                Kv.PipelineReply.newBuilder().setFailure(Kv.Failure.newBuilder().addDetails(Any.pack(info.build()))));
        var field = call.getDescriptorForType()
                .findFieldByNumber(call.getRequestCase().getNumber());
        var request = (Message) call.getField(field);
        return (Kv.RequestHeader)
                request.getField(request.getDescriptorForType().findFieldByName("header"));
    }

    private static KvException failureOf(CompletableFuture<?> call) {
        return assertInstanceOf(
                KvException.class,
                assertThrows(CompletionException.class, call::join).getCause());
    }

    @Test
    void aWriteThatMayHaveBeenAppliedIsSentAgainForOneMinute() throws InterruptedException {
        for (var write : WRITES) {
            CompletableFuture<?> written = write.apply(client.async());
            failAfter(20, UNKNOWN);
            assertTrue(failAfter(10, UNKNOWN).getTimeoutMs() <= 40_000);
            assertTrue(failAfter(30, "NO_LEADER").getTimeoutMs() <= 30_000);
            KvException failure = failureOf(written);
            assertEquals("DEADLINE_EXCEEDED", failure.reason());
            assertEquals(Outcome.UNKNOWN, failure.outcome());
            assertTrue(node.calls.isEmpty());
        }
    }

    @Test
    void aWriteThatYieldsGetsANewSequenceAndANewWindow() throws InterruptedException {
        for (var write : WRITES) {
            CompletableFuture<?> written = write.apply(client.async());
            long first = failAfter(30, UNKNOWN).getSession().getSequence();
            assertEquals(first, failAfter(10, "YIELDED").getSession().getSequence());
            assertEquals(first + 1, failAfter(30, UNKNOWN).getSession().getSequence());
            assertEquals(first + 1, failAfter(0, "REFUSED").getSession().getSequence());
            assertEquals("REFUSED", failureOf(written).reason());
        }
    }

    @Test
    void attemptsThatWereNotAppliedStartNoWindow() throws InterruptedException {
        CompletableFuture<Long> put = client.async().put("k", "v");
        failAfter(200, "NO_LEADER");
        failAfter(20, UNKNOWN);
        node.reply(
                Kv.PipelineReply.newBuilder().setPut(Kv.PutResponse.newBuilder().setCommitTimestamp(7)));
        assertEquals(7, put.join());
    }

    @Test
    void aReadIsRetriedForItsWholeTimeout() throws InterruptedException {
        var get = client.async().get("k");
        failAfter(200, UNKNOWN);
        node.reply(Kv.PipelineReply.newBuilder().setGet(Kv.GetResponse.getDefaultInstance()));
        assertEquals(Optional.empty(), get.join());
    }

    @Test
    void aCallWhoseTimeEndsInTheQueueIsNotSent() {
        Loop loop = new Loop();
        var channel = Grpc.newChannelBuilder(node.address(), InsecureChannelCredentials.create())
                .executor(loop)
                .build();
        Pipeline pipeline = new Pipeline(loop, channel, new Login(loop, null), false, (failed, why) -> {});
        try {
            loop.execute(pipeline::open);
            pipeline.opened.join();
            var reply = CompletableFuture.supplyAsync(() -> queueAndStall(pipeline), loop)
                    .thenCompose(call -> call.reply);
            Throwable failure =
                    assertThrows(CompletionException.class, reply::join).getCause();
            assertEquals(Outcome.NOT_APPLIED, assertInstanceOf(Silence.class, failure).outcome);
        } finally {
            loop.execute(() -> pipeline.end(false, "the test has ended"));
            loop.close();
        }
    }

    /** Queues a call and blocks the loop until the call's time is over, as if the process were stopped. */
    private static Pipeline.Call queueAndStall(Pipeline pipeline) {
        Deadline limit = Deadline.after(Duration.ofMillis(100));
        var put = Kv.PipelineCall.newBuilder().setPut(Kv.PutRequest.getDefaultInstance());
        Pipeline.Call call = pipeline.call("", (cluster, until) -> put, true, limit, limit);
        while (!limit.isOver()) {
            Thread.onSpinWait();
        }
        return call;
    }
}
