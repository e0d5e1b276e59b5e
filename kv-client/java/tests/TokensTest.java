package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.protobuf.Any;
import com.google.rpc.ErrorInfo;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Supplier;
import java.util.stream.Stream;
import kv.v1.Kv;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** When a token provider is called, and what its failures mean. */
final class TokensTest {
    private static final Duration LONG = Duration.ofMinutes(1);

    private final Miss expired = Refusal.foreseen("UNAUTHENTICATED", "expired");
    private final Loop loop = new Loop();
    private final AtomicInteger loads = new AtomicInteger();

    @AfterEach
    void close() {
        loop.close();
    }

    private String numbered() {
        return "token" + loads.incrementAndGet();
    }

    private <T> T onLoop(Supplier<CompletableFuture<T>> work) {
        return CompletableFuture.completedFuture(true)
                .thenComposeAsync(any -> work.get(), loop)
                .join();
    }

    private String current(TokenSource source) {
        return CompletableFuture.supplyAsync(source::current, loop).join();
    }

    private TokenSource loaded(Callable<String> provider, Duration maxAge) {
        TokenSource source = new TokenSource(loop, TokenLoader.ofProvider(provider), maxAge, LONG);
        assertTrue(onLoop(() -> source.awaitFirst(new Job(loop, Listeners.NONE), Deadline.after(LONG))));
        return source;
    }

    private static void refuse(Puppet.Asked watch) {
        var info = ErrorInfo.newBuilder().setDomain("kv.v1").setReason("UNAUTHENTICATED");
        watch.send(Kv.WatchResponse.newBuilder()
                .setEnded(Kv.Failure.newBuilder().setMessage("expired").addDetails(Any.pack(info.build()))));
    }

    private static void start(Puppet.Asked watch) {
        watch.send(Kv.WatchResponse.newBuilder()
                .setStarted(Kv.WatchStarted.newBuilder()
                        .addPositions(Kv.WatchPosition.newBuilder().setPlace(1))));
    }

    @Test
    void refusedCallsShareOneLoad() {
        TokenSource source = loaded(this::numbered, LONG);
        assertEquals("token1", current(source));
        List<CompletableFuture<Miss>> calls = CompletableFuture.supplyAsync(
                        () -> Stream.generate(() -> source.refused("token1", expired))
                                .limit(20)
                                .toList(),
                        loop)
                .join();
        calls.forEach(call -> assertInstanceOf(Silence.class, call.join()));
        assertInstanceOf(Silence.class, onLoop(() -> source.refused("token1", expired)));
        assertEquals(2, loads.get());
    }

    @Test
    void aStaleTokenIsReplacedInTheBackground() throws InterruptedException {
        TokenSource source = loaded(this::numbered, Duration.ZERO);
        assertEquals("token1", current(source));
        while (current(source).equals("token1")) {
            Thread.sleep(1);
        }
    }

    @Test
    void aProviderThatFailsLeavesThePreviousTokenAndTheRefusalNamesTheCause() {
        TokenSource source = loaded(
                () -> {
                    if (loads.get() > 0) {
                        throw new IllegalStateException("cannot exchange token1");
                    }
                    return numbered();
                },
                LONG);
        assertEquals(
                "expired; cannot load the token from the token provider: java.lang.IllegalStateException:"
                        + " cannot exchange [token]",
                onLoop(() -> source.refused("token1", expired)).why());
        assertEquals("token1", current(source));
    }

    @Test
    void aProviderThatHangsIsInterruptedAndNamed() throws InterruptedException {
        CountDownLatch interrupted = new CountDownLatch(2);
        Callable<String> hanging = () -> {
            try {
                return new CompletableFuture<String>().get();
            } finally {
                interrupted.countDown();
            }
        };
        TokenSource source = new TokenSource(loop, TokenLoader.ofProvider(hanging), LONG, Duration.ofMillis(10));
        var late = assertThrows(
                CompletionException.class,
                () -> onLoop(() -> source.awaitFirst(new Job(loop, Listeners.NONE), Deadline.after(LONG))));
        assertTrue(String.valueOf(late.getMessage()).contains("no response within"), late::toString);

        ClientBuilder builder = KvClient.builder("127.0.0.1:1")
                .timeout(Duration.ofMillis(50))
                .credentials(Credentials.tokenProvider(hanging));
        var denied = assertThrows(KvException.Denied.class, builder::connect);
        assertEquals("the token provider has not returned a token yet", denied.getMessage());
        interrupted.await();
    }

    @Test
    void aWatchTriesThreeNewTokensAndOlderWatchesKeepTheirConnection() throws InterruptedException {
        try (Puppet node = new Puppet();
                KvClient kv = Fake.patient(node.address())
                        .credentials(Credentials.tokenProvider(this::numbered))
                        .build()) {
            CompletableFuture<AsyncWatcher> older = kv.async().watch(Watch.all());
            Puppet.Asked served = node.watches.take();
            start(served);
            older.join();

            CompletableFuture<AsyncWatcher> refused = kv.async().watch(Watch.all());
            String previous = "";
            for (int attempt = 0; attempt < 4; attempt++) {
                Puppet.Asked asked = node.watches.take();
                assertTrue(asked.authorization().startsWith("Bearer token"));
                assertFalse(asked.authorization().equals(previous));
                previous = asked.authorization();
                refuse(asked);
            }
            Throwable error = assertThrows(CompletionException.class, refused::join);
            assertInstanceOf(KvException.Denied.class, error.getCause());
            assertFalse(served.call().isCancelled());
        }
    }
}
