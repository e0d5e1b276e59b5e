package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** What scenarios cannot show: how calls end, on which threads, and what bad arguments get. */
final class CallsTest {
    private static final String PUT = "send n1 put shard=10 epoch=1 client=0 seq=";

    private final Fake fake = new Fake();
    private final String[] endpoints = fake.nodes(1);
    private final KvClient kv = Fake.patient(endpoints).connect();

    @AfterEach
    void close() {
        kv.close();
        fake.close();
    }

    /** A write that the node has, and does not answer. */
    private CompletableFuture<Long> heldWrite() {
        fake.tell("reply n1 hold");
        CompletableFuture<Long> held = kv.async().put("a", "1");
        assertEquals(List.of(PUT + 1), fake.sent(1));
        return held;
    }

    @Test
    void aWriteThatWaitsKeepsItsSequenceUntilItsFutureIsCancelled() {
        CompletableFuture<Long> held = heldWrite();
        kv.put("b", "2");
        assertEquals(List.of(PUT + "2 lowest=1"), fake.sent(1));
        assertTrue(held.cancel(true));
        kv.put("b", "3");
        assertEquals(List.of(PUT + 3), fake.sent(1));
    }

    @Test
    void anInterruptEndsACallTellsItsOutcomeAndStays() throws InterruptedException {
        fake.tell("reply n1 hold");
        CompletableFuture<List<Object>> seen = new CompletableFuture<>();
        Thread caller = new Thread(() -> {
            KvException error = assertThrows(KvException.Interrupted.class, () -> kv.put("a", "1"));
            KvException next = assertThrows(KvException.Interrupted.class, () -> kv.put("a", "2"));
            seen.complete(List.of(error.outcome(), next.outcome(), Thread.interrupted()));
        });
        caller.start();
        fake.sent(1);
        caller.interrupt();
        caller.join();
        assertEquals(List.of(Outcome.UNKNOWN, Outcome.NOT_APPLIED, true), seen.getNow(List.of()));
        kv.put("a", "3");
        assertEquals(List.of(PUT + 2), fake.sent(1));
    }

    @Test
    void allAttemptsShareASequenceAndTheOutcomeStaysUnknown() {
        fake.tell("reply n1 outcome_unknown");
        fake.tell("reply n1 invalid");
        assertEquals(
                Outcome.UNKNOWN,
                assertThrows(KvException.InvalidRequest.class, () -> kv.put("a", "1"))
                        .outcome());
        assertEquals(List.of(PUT + 1, PUT + 1), fake.sent(2));
    }

    @Test
    void closingFailsWhatIsInFlightAndWhatComesLater() {
        CompletableFuture<Long> held = heldWrite();
        kv.close();
        assertEquals(
                Outcome.UNKNOWN,
                assertInstanceOf(KvException.Closed.class, Fake.failure(held)).outcome());
        assertEquals(
                Outcome.NOT_APPLIED,
                assertThrows(KvException.Closed.class, () -> kv.put("a", "2")).outcome());
        assertInstanceOf(KvException.Closed.class, Fake.failure(kv.async().get("a")));
    }

    @Test
    void allThreadsAreDaemonsAndEndAfterClose() throws InterruptedException {
        Supplier<Stream<Thread>> ours = () -> Thread.getAllStackTraces().keySet().stream()
                .filter(thread -> thread.getName().matches("kv-client.*|grpc-.*"));
        kv.async().put("a", "1").join();
        assertTrue(ours.get().allMatch(Thread::isDaemon));
        kv.close();
        Fake.await(() -> ours.get().findAny().isEmpty());
    }

    @Test
    void callbacksRunOnThePoolOfTheClientWhereTheyMayBlockAndClose() {
        CompletableFuture<String> where =
                heldWrite().handle((version, error) -> Thread.currentThread().getName());
        CompletableFuture<String> seen = new CompletableFuture<>();
        Futures.then(where, seen::complete, seen::completeExceptionally);
        List<CompletableFuture<Long>> nested = IntStream.range(0, 20)
                .mapToObj(any -> kv.async()
                        .get("a")
                        .thenApply(found -> kv.async().put("b", "1").join() + kv.put("c", "1")))
                .toList();
        nested.forEach(CompletableFuture::join);
        kv.async().get("a").thenRun(kv::close).join();
        assertEquals("kv-client-callback", seen.join());
    }

    @Test
    void answersInAnyOrderReachTheirCallers() {
        fake.tell("reverse");
        List<String> keys = IntStream.range(0, 500).mapToObj(String::valueOf).toList();
        keys.stream().map(key -> kv.async().put(key, key)).toList().forEach(CompletableFuture::join);
        var reads = keys.stream().map(kv.async()::get).toList();
        assertEquals(
                keys,
                reads.stream().map(read -> read.join().orElseThrow().text()).toList());
    }

    @Test
    void aScanReadsOnlyThePagesThatAreConsumed() {
        kv.write(new Batch()
                .put("{t}1", "")
                .put("{t}2", "")
                .put("{t}3", "")
                .put("{t}4", "")
                .put("{t}5", ""));
        fake.sent(1);
        assertEquals(
                3, kv.scan(Scan.prefix("{t}").pageSize(2)).limit(3).toList().size());
        assertEquals(2, fake.sent(2).size());
    }

    @Test
    void aRequestThatIsTooLargeBreaksNoCallOfOthers() {
        CompletableFuture<Long> held = heldWrite();
        KvException error =
                assertThrows(KvException.InvalidRequest.class, () -> kv.put("a", Bytes.of(new byte[9 << 20])));
        assertTrue(error.getMessage().contains("at most 8388608"), error::getMessage);
        kv.put("b", "2");
        assertFalse(held.isDone());
        assertEquals(1, fake.sent(1).size());
    }

    @Test
    @SuppressWarnings("NullAway")
    void badArgumentsAreNamed() {
        Map<String, Runnable> calls = Map.of(
                "at least one is needed", () -> KvClient.builder(" , "),
                "is a URL", () -> KvClient.builder("http://" + endpoints[0]),
                "has no port", () -> KvClient.builder("localhost"),
                "timeout: must be positive", () -> kv.withTimeout(Duration.ZERO),
                "ttl: must be positive", () -> Expiry.after(Duration.ofSeconds(-1)),
                "page_size", () -> Scan.all().pageSize(0),
                "position", () -> Position.fromBytes(new byte[] {1}),
                "at least one operation", () -> kv.write(new Batch()),
                "not its name", () -> Tls.trusting("ca.pem"));
        calls.forEach((words, call) -> {
            String message =
                    assertThrows(KvException.InvalidRequest.class, call::run).getMessage();
            assertTrue(message.contains(words), message);
        });
        assertEquals(
                "key",
                assertThrows(NullPointerException.class, () -> kv.get((Bytes) null))
                        .getMessage());
        assertFalse(assertThrows(KvException.class, () -> Credentials.bearer("sec ret"))
                .getMessage()
                .contains("ret"));
        assertEquals(
                Optional.empty(),
                kv.withTimeout(Duration.ofSeconds(Long.MAX_VALUE)).get("a"));
    }

    @Test
    void connectingToNobodySaysWhoWasAsked() throws IOException {
        // A bound socket that does not listen refuses connections, and no other server gets its port.
        try (Socket socket = new Socket()) {
            socket.bind(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0));
            String dead = "127.0.0.1:" + socket.getLocalPort();
            KvException error = assertThrows(KvException.Unreachable.class, Fake.patient(dead)::connect);
            assertTrue(error.getMessage().contains(dead), error::getMessage);
        }
    }

    @Test
    void aTransactionRunsOnItsCallersThreadAndThrowsWhatItsFunctionDid() {
        Thread caller = Thread.currentThread();
        IOException own = new IOException("own");
        assertSame(
                own,
                assertThrows(
                        IOException.class,
                        () -> kv.transaction(tx -> {
                            assertSame(caller, Thread.currentThread());
                            assertEquals(
                                    "1", tx.put("a", "1").get("a").orElseThrow().text());
                            throw own;
                        })));
        assertEquals(Optional.empty(), kv.get("a"));
        Transaction kept = kv.transaction(tx -> tx);
        assertThrows(KvException.InvalidRequest.class, () -> kept.put("a", "2"));
    }

    @Test
    void anErrorOfATransactionWhoseReadsHaveChangedIsNotTold() {
        AtomicInteger runs = new AtomicInteger();
        kv.transaction(tx -> {
            Optional<Entry> first = tx.put("c", "1").get("a");
            if (runs.incrementAndGet() == 1) {
                kv.write(new Batch().put("a", "1").put("b", "1"));
            }
            if (first.isPresent() != tx.get("b").isPresent()) {
                throw new IllegalStateException("this never was so");
            }
            return tx;
        });
        assertEquals(2, runs.get());
    }

    @Test
    void anAssertionOfATransactionWhoseReadsHaveChangedIsNotTold() {
        AtomicInteger runs = new AtomicInteger();
        kv.transaction(tx -> {
            Optional<Entry> first = tx.put("c", "1").get("a");
            if (runs.incrementAndGet() == 1) {
                kv.write(new Batch().put("a", "1").put("b", "1"));
            }
            assertEquals(first.isPresent(), tx.get("b").isPresent());
            return tx;
        });
        assertEquals(2, runs.get());
    }

    @Test
    void aRequestThatFailsInATransactionIsToldAlsoIfNobodyCanSayThatItsReadsHeld() {
        KvException own = KvException.of("OVERLOADED", Outcome.UNKNOWN, "the true cause");
        Transaction.Body<String, RuntimeException> body = tx -> {
            tx.get("a");
            tx.get("b");
            fake.tell("reply n1 invalid");
            throw own;
        };
        assertSame(own, assertThrows(KvException.class, () -> kv.transaction(body)));
        var failing = kv.async()
                .transaction(tx -> tx.get("a").thenCompose(any -> tx.get("b")).thenRun(() -> {
                    fake.tell("reply n1 invalid");
                    throw own;
                }));
        assertSame(own, Fake.failure(failing));
    }

    @Test
    void aTransactionWhoseStageNeverCompletesEndsByItsDeadline() {
        var never = kv.async().withTimeout(Duration.ofMillis(50)).transaction(tx -> new CompletableFuture<String>());
        assertEquals(
                Outcome.NOT_APPLIED,
                assertInstanceOf(KvException.DeadlineExceeded.class, Fake.failure(never))
                        .outcome());
    }

    @Test
    void aLeaseIsLostOnceNobodyCanRenewIt() throws InterruptedException {
        Lease lease = kv.lease(Duration.ofSeconds(1));
        fake.tell("kill n1");
        lease.lost().join();
        Fake.await(() -> !lease.isAlive());
    }

    @Test
    void aLockThatCouldNotBeLookedAtIsNotSaidToBeHeld() {
        fake.tell("reply n1 serve");
        fake.tell("reply n1 hold");
        assertThrows(
                KvException.DeadlineExceeded.class,
                () -> kv.withTimeout(Duration.ofSeconds(1)).tryLock("a", Duration.ZERO));
    }

    @Test
    void aClaimIsWithdrawnAlsoIfItsCallerLeavesMeanwhile() throws InterruptedException {
        LockRequest request = LockRequest.named("a").ttl(Duration.ofHours(1));
        kv.lock(request);
        fake.sent(2);
        fake.tell("reply n1 serve");
        fake.tell("reply n1 serve");
        fake.tell("reply n1 hold");
        var late = kv.async().tryLock(request, Duration.ZERO);
        fake.sent(3);
        assertTrue(late.cancel(false));
        Fake.await(() -> kv.claims("a").size() == 1);
    }

    @Test
    void closingLetsACancelledWaiterWithdrawItsClaim() {
        LockRequest request = LockRequest.named("a").ttl(Duration.ofHours(1));
        // The node writes the claim, and answers neither the scan of the queue nor the deletion.
        fake.tell("reply n1 serve");
        fake.tell("reply n1 hold");
        fake.tell("reply n1 hold");
        var waiting = kv.async().lock(request);
        fake.sent(2);
        assertTrue(waiting.cancel(false));
        Deadline releaseTimeout = Deadline.after(Duration.ofSeconds(1));
        kv.close();
        assertTrue(releaseTimeout.isOver(), "close did not wait for the deletion");
    }

    @Test
    void aThreadThatIsInterruptedStillReleasesItsLock() {
        try (Lock lock = kv.lock(LockRequest.named("a").ttl(Duration.ofHours(1)))) {
            assertEquals(lock.token(), kv.claims("a").get(0).token());
            assertEquals(Optional.empty(), kv.tryLock("a", Duration.ZERO));
            Thread.currentThread().interrupt();
        }
        assertTrue(Thread.interrupted());
        assertEquals(List.of(), kv.claims("a"));
    }
}
