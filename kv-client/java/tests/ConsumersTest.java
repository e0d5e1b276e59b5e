package kv.client;

import static java.util.Objects.requireNonNull;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.ServerSocket;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestInstance;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.io.TempDir;

/** The parts of consumer groups and snapshots that the conformance driver does not reach, against a real node. */
@TestInstance(TestInstance.Lifecycle.PER_CLASS)
final class ConsumersTest {
    /** Outgoing connections use 127.0.0.1, so they cannot take a port that was found free here. */
    private static final String HOST = "127.0.83.3";

    private Process node;
    private KvClient kv;

    @BeforeAll
    void start(@TempDir Path directory) throws IOException, InterruptedException {
        String address;
        try (ServerSocket free = new ServerSocket()) {
            free.bind(new InetSocketAddress(HOST, 0));
            address = HOST + ":" + free.getLocalPort();
        }
        Path program = Path.of(requireNonNull(System.getenv("KV_SPEC"))).resolveSibling("kv-node");
        node = new ProcessBuilder(
                        program.toString(),
                        "--bootstrap",
                        "--data-dir=" + directory,
                        "--listen=" + address,
                        "--http-listen=127.0.83.4:0",
                        "--memory-budget=512MiB")
                .inheritIO()
                .start();
        kv = Fake.patient(address).build();
        Fake.await(() -> succeeds(kv.async().get("a")));
    }

    @AfterAll
    void stop() throws InterruptedException {
        kv.close();
        node.destroyForcibly().waitFor();
    }

    private static boolean succeeds(CompletableFuture<?> call) {
        return call.handle((value, error) -> error == null).join();
    }

    private GroupConsumer join(String name) {
        return kv.consumer(ConsumerRequest.named(name)
                .prefix(name)
                .partitions(1)
                .ttl(Duration.ofMinutes(10))
                .deliverySize(1));
    }

    private static Delivery receive(GroupConsumer member, String key) {
        Delivery delivery = member.next().orElseThrow();
        assertEquals(
                List.of(Bytes.of(key)),
                delivery.events().stream().map(Event::key).toList());
        return delivery;
    }

    private static void assertRefused(Executable call) {
        assertEquals("REFUSED", assertThrows(KvException.class, call).reason());
    }

    @Test
    void aReleaseEndsOnlyItsOwnSnapshot() {
        PinnedSnapshot first = kv.pinSnapshot(Duration.ofHours(1));
        PinnedSnapshot second = kv.async().pinSnapshot(Duration.ofHours(1)).join();
        Keyspace atFirst = kv.withReads(ReadMode.snapshot(first.at()));
        Keyspace atSecond = kv.withReads(ReadMode.snapshot(second.at()));
        kv.put("pinned", "new");
        kv.releaseSnapshot(first);
        assertThrows(KvException.class, () -> atFirst.get("pinned"));
        assertEquals(Optional.empty(), atSecond.get("pinned"));
        kv.async().releaseSnapshot(second).join();
        assertThrows(KvException.class, () -> atSecond.get("pinned"));
    }

    @Test
    void aGroupIsListedResetAndDeleted() {
        GroupConsumer member = join("a");
        assertTrue(kv.consumers().contains(new ConsumerGroup("a", Bytes.of("a"), 1)));
        kv.put("a1", "");
        Delivery skipped = receive(member, "a1");
        assertTrue(kv.resetConsumer(ConsumerRequest.named("a")));
        assertRefused(() -> skipped.acknowledgeWith(new Batch().put("result:a", "")));
        assertEquals(Optional.empty(), kv.get("result:a"));
        kv.put("a2", "");
        receive(member, "a2");
        assertRefused(() -> kv.deleteConsumer("a"));
        member.leave();
        assertEquals(Optional.empty(), member.next());
        assertTrue(kv.deleteConsumer("a"));
        assertFalse(kv.deleteConsumer("a"));
    }

    @Test
    void changesAreRedeliveredUntilABatchOrTransactionAcknowledgesThem() {
        GroupConsumer member = join("b");
        assertEquals(Optional.empty(), member.next(Duration.ofMillis(1)));
        assertTrue(member.nextAsync().cancel(false));
        List.of("b{x}1", "b{x}2", "b{x}3").forEach(key -> kv.put(key, ""));
        try (Delivery first = receive(member, "b{x}1")) {
            assertFalse(first.acknowledgeWith(new Batch().require(Condition.exists("missing")))
                    .applied());
        }
        Delivery again = receive(member, "b{x}1");
        assertThrows(KvException.OutOfBounds.class, () -> again.acknowledgeWith(new Batch().add("stock", -1, 0, 9)));
        again.acknowledgeWith(new Batch().put("result:b", "done"));
        assertEquals("done", kv.get("result:b").orElseThrow().text());
        try (Delivery second = receive(member, "b{x}2")) {
            Transaction.Body<Boolean, RuntimeException> acknowledge = tx -> {
                second.acknowledgeIn(tx);
                return true;
            };
            assertThrows(
                    KvException.InvalidRequest.class, () -> kv.keyspace("other").transaction(acknowledge));
            kv.async()
                    .transaction(tx -> second.acknowledgeIn(tx).thenApply(done -> true))
                    .join();
            assertRefused(() -> kv.transaction(acknowledge));
        }
        receive(member, "b{x}3");
    }

    @Test
    void aMemberWhoseClaimsEndedIsFencedOffAndRejoins() {
        GroupConsumer first = join("c");
        kv.put("c1", "");
        Delivery stale = receive(first, "c1");
        Batch claims = new Batch();
        for (String prefix : List.of("consumer:{c}:members:", "consumer:{c}:reader:0:")) {
            kv.scan(Scan.prefix(prefix)).forEach(entry -> claims.delete(entry.key()));
        }
        try (GroupConsumer second = join("c")) {
            kv.batch(claims);
            receive(second, "c1");
            assertRefused(stale::acknowledge);
        }
        receive(first, "c1");
    }

    @Test
    void aDamagedPositionIsReportedUntilTheGroupIsReset() throws InterruptedException {
        join("d").leave();
        kv.put("consumer:{d}:part:0", "damaged");
        GroupConsumer member = join("d");
        assertThrows(KvException.InvalidRequest.class, member::next);
        kv.resetConsumer(ConsumerRequest.named("d"));
        kv.put("d1", "");
        Fake.await(() -> succeeds(member.nextAsync()));
    }
}
