package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicLong;
import kv.v1.Kv;
import org.junit.jupiter.api.Test;

/** The window that an overloaded node sends with its replies. */
final class WriteWindowTest {
    private static Kv.PipelineResponse response(int callsMax) {
        return Kv.PipelineResponse.newBuilder()
                .addReplies(Kv.PipelineReply.getDefaultInstance())
                .setCallsMax(callsMax)
                .build();
    }

    private static Kv.PipelineReply.Builder missing() {
        return Kv.PipelineReply.newBuilder().setGet(Kv.GetResponse.getDefaultInstance());
    }

    /** Makes the node send a window of one call. Returns the unanswered get that fills it. */
    private static CompletableFuture<?> fillWindow(Puppet node, KvClient kv) throws InterruptedException {
        node.callsMax.set(1);
        var first = kv.async().get("a");
        node.calls.take();
        var second = kv.async().get("b");
        node.calls.take();
        node.reply(missing());
        assertEquals(Optional.empty(), first.join());
        return second;
    }

    @Test
    void aFullWindowRefusesWritesUntilItIsLiftedOrExpires() {
        AtomicLong now = new AtomicLong();
        WriteWindow window = new WriteWindow(now::get);
        window.admit(1000);
        window.update(response(3));
        window.admit(2);
        Refusal refusal = assertThrows(Refusal.class, () -> window.admit(3));
        assertEquals("OVERLOADED", refusal.reason());
        assertEquals(Outcome.NOT_APPLIED, refusal.outcome);
        assertEquals(Duration.ofMillis(50), refusal.retryAfter);
        window.update(Kv.PipelineResponse.getDefaultInstance());
        assertThrows(Refusal.class, () -> window.admit(3), "a receipt carries no window");
        window.update(response(0));
        window.admit(3);
        window.update(response(2));
        now.addAndGet(WriteWindow.LIFETIME.toNanos() - 1);
        assertThrows(Refusal.class, () -> window.admit(3));
        now.incrementAndGet();
        window.admit(3);
    }

    @Test
    void aWriteBehindAnUnansweredCallIsRetriedUntilTheWindowIsLifted() throws InterruptedException {
        try (Puppet node = new Puppet();
                KvClient kv = Fake.patient(node.address()).build()) {
            var second = fillWindow(node, kv);

            CompletableFuture<Long> put = kv.async().put("d", "1");
            var third = kv.async().get("c");
            assertTrue(node.calls.take().hasGet(), "the write was sent into a full window");

            node.callsMax.set(0);
            node.reply(missing());
            node.reply(missing());
            assertTrue(node.calls.take().hasPut());
            node.reply(Kv.PipelineReply.newBuilder()
                    .setPut(Kv.PutResponse.newBuilder().setCommitTimestamp(7)));
            assertEquals(Optional.empty(), second.join());
            assertEquals(Optional.empty(), third.join());
            assertEquals(7, put.join());
        }
    }

    @Test
    void aFullWindowDoesNotHoldBackRenewalsAndReleases() throws InterruptedException {
        try (Puppet node = new Puppet();
                KvClient kv = Fake.patient(node.address()).build()) {
            var second = fillWindow(node, kv);

            Bytes key = Bytes.of("k");
            Expiry leased = Expiry.leased(Duration.ofSeconds(1));
            var unanswered = List.of(
                    second,
                    kv.async().write(new Batch().expire(key, Expiry.after(Duration.ofSeconds(1)))),
                    kv.async().write(new Batch().expire(key, leased).expire(Bytes.of("l"), leased)),
                    kv.async().delete("lock"),
                    kv.async().write(new Batch().expire(key, leased)),
                    kv.async().delete("lease:01"),
                    kv.async().delete("lock:{a}:01"),
                    kv.async().delete("consumer:{a}:members:01"),
                    kv.async().get("last"));
            var renewal = node.calls.take().getBatchWrite();
            assertEquals(1, renewal.getOperationsCount());
            assertTrue(renewal.getOperations(0).getExpire().getExpiry().hasLeaseMs());
            for (String released : List.of("lease:01", "lock:{a}:01", "consumer:{a}:members:01")) {
                assertEquals(released, node.calls.take().getDelete().getKey().toStringUtf8());
            }
            assertTrue(node.calls.take().hasGet());
            unanswered.forEach(call -> call.cancel(true));
        }
    }
}
