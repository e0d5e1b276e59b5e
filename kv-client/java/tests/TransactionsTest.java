package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import kv.v1.Kv;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.Test;

/** Adds, required conditions, kept TTLs, reverse scans and conflicts of transactions, against a real node. */
final class TransactionsTest extends LocalNode {
    private static final Expiry HOUR = Expiry.after(Duration.ofHours(1));

    private Keyspace shop;

    @BeforeAll
    void createKeyspace() {
        shop = kv.createKeyspace("shop", KeyspaceOptions.range("m"));
    }

    private String text(String key) {
        return shop.get(key).orElseThrow().text();
    }

    private Kv.KeyValue row(String key) {
        return shop.requests.jobs().await(shop.requests.row(Bytes.of(key))).orElseThrow();
    }

    /** Returns the number of runs of a transaction, after the first of which {@code meanwhile} runs. */
    private int runs(Consumer<Transaction> body, Runnable meanwhile) {
        AtomicInteger runs = new AtomicInteger();
        return shop.transaction(tx -> {
            body.accept(tx);
            if (runs.incrementAndGet() == 1) {
                meanwhile.run();
            }
            return runs.get();
        });
    }

    private void assertInvalid(Consumer<Transaction> body) {
        assertThrows(KvException.InvalidRequest.class, () -> runs(body, () -> {}));
    }

    @Test
    void anAddDoesNotConflictAndAViolatedBoundWritesNothing() {
        assertEquals(1, runs(tx -> tx.add("stock", 2).add("stock", -1, 0, 9), () -> shop.increment("stock", 4)));
        assertEquals("5", text("stock"));
        var bound = assertThrows(
                KvException.OutOfBounds.class,
                () -> shop.transaction(tx -> tx.put("order", "").add("count", 1).add("stock", -6, 0, 9)));
        assertEquals(List.of(Bytes.of("stock"), 1, 5L), List.of(bound.key(), bound.operation(), bound.current()));
        assertEquals(List.of(Optional.empty(), Optional.empty()), shop.getMany("order", "count"));
    }

    @Test
    void aKeyIsEitherAddedToOrWritten() {
        assertInvalid(tx -> tx.add("n", 1).get("n"));
        assertInvalid(tx -> tx.add("n", 1).scan(Scan.prefix("n")));
        assertInvalid(tx -> tx.add("n", 1).put("n", "1"));
        assertInvalid(tx -> tx.add("n", 1).putKeepingTtl("n", "1"));
        assertInvalid(tx -> tx.add("n", 1).delete("n"));
        assertInvalid(tx -> tx.put("n", "1").add("n", 1));
        assertInvalid(tx -> tx.delete("n").add("n", 1));
        shop.transaction(tx -> tx.add("n", tx.get("n").isEmpty() ? 7 : 0).scan(Scan.range("a", "n")));
        assertEquals("7", text("n"));
    }

    @Test
    void aLostLockRefusesATransactionEvenIfItOnlyReads() {
        Lock lock = shop.lock("report");
        assertEquals(
                0, shop.versionedTransaction(tx -> tx.require(lock.guard())).version());
        lock.release();
        Fake.assertRefused(() -> shop.transaction(tx -> tx.require(lock.guard()).get("report")));
        Fake.assertRefused(() -> shop.transaction(tx -> tx.require(lock.guard()).put("report", "")));
        assertEquals(Optional.empty(), shop.get("report"));
    }

    @Test
    void aRequiredKeyDoesNotHideAPhantom() {
        assertEquals(
                2,
                runs(
                        tx -> tx.require(Condition.exists("phantom/1")).scan(Scan.prefix("phantom/")),
                        () -> shop.put("phantom/1", "")));
    }

    @Test
    void aKeptTtlSurvivesEveryWayOfReadingTheKey() {
        shop.put("session", "0", HOUR);
        long expiry = row("session").getExpiresMs();
        assertTrue(expiry > 0);
        shop.transaction(tx -> tx.putKeepingTtl("session", "1"));
        shop.transaction(tx -> tx.putKeepingTtl("session", "" + tx.scan(Scan.prefix("session"))));
        // The second run finds the key read ahead.
        assertEquals(2, runs(tx -> tx.putKeepingTtl("session", "2").get("other"), () -> shop.put("other", "")));
        shop.async().transaction(tx -> tx.putKeepingTtl("session", "3")).join();
        assertEquals(
                List.of("3", expiry), List.of(text("session"), row("session").getExpiresMs()));

        shop.transaction(tx -> tx.delete("session").putKeepingTtl("session", "4"));
        assertFalse(row("session").hasTtlMs());
        shop.transaction(tx -> tx.put("session", "5", HOUR).putKeepingTtl("session", "6"));
        assertTrue(row("session").hasTtlMs());
    }

    @Test
    void aKeptTtlIncludesTheLeaseButIsRefusedForTheLeaseItself() {
        try (Lease lease = shop.lease(Duration.ofHours(1))) {
            shop.put("service", "a", Expiry.with(lease));
            shop.transaction(tx -> tx.putKeepingTtl("service", "b"));
            assertEquals(
                    List.of("b", lease.id()),
                    List.of(text("service"), row("service").getLeaseId()));
            assertInvalid(tx -> tx.putKeepingTtl(lease.kept.key, Bytes.EMPTY));
        }
    }

    @Test
    void aPutThatStillReadsItsTtlFailsTheCommit() {
        try (Puppet silent = new Puppet();
                KvClient client = Fake.patient(silent.address()).build()) {
            var done = client.async().transaction(tx -> {
                var _ = tx.putKeepingTtl("a", "");
                return completedFuture(true);
            });
            assertInstanceOf(KvException.InvalidRequest.class, Fake.failure(done));
        }
    }

    @Test
    void aReverseScanSeesOwnWritesAndProtectsOnlyWhatItCovered() {
        shop.batch(
                new Batch().put("log/2", "").put("log/4", "").put("log/6", "").put("log/8", ""));
        Scan newest = Scan.prefix("log/").reverse().limit(2);
        assertEquals(1, runs(tx -> tx.put("seen", "").scan(newest), () -> shop.put("log/5", "")));
        assertEquals(2, runs(tx -> tx.put("seen", "").scan(newest), () -> shop.put("log/7", "")));
        List<Entry> own =
                shop.transaction(tx -> tx.delete("log/8").put("log/9", "").scan(newest));
        assertEquals(List.of("log/9", "log/7"), Fake.keys(own));
        assertThrows(
                KvException.InvalidRequest.class,
                () -> kv.transaction(tx -> tx.scan(Scan.prefix("{a}").reverse())));
        assertInvalid(tx -> tx.scan(Scan.all().userKeysOnly()));
    }

    @Test
    void aTimeoutAfterAConflictNamesTheConflict() {
        try (Puppet node = new Puppet();
                KvClient client = Fake.patient(node.address()).build()) {
            Jobs jobs = client.requests.jobs();
            Run first = Run.first(client.requests);
            first.write(Bytes.of("a"), Optional.empty(), Expiry.NEVER);
            node.reply(Kv.PipelineReply.newBuilder().setTakeTurn(Kv.TakeTurnResponse.getDefaultInstance()));
            node.reply(Kv.PipelineReply.newBuilder().setGet(Kv.GetResponse.getDefaultInstance()));
            Run second = jobs.await(first::again);
            node.refuseUntilTooLate();
            String message = assertThrows(
                            KvException.DeadlineExceeded.class, () -> jobs.await(second.get(Bytes.of("b"))))
                    .getMessage();
            assertTrue(message.startsWith("the transaction conflicted with concurrent writes in 1 run "), message);
            assertTrue(message.endsWith("no leader"), message);
            assertTrue(second.late().getMessage().contains("conflicted with concurrent writes"));
            assertFalse(first.late().getMessage().contains("conflicted"));
        }
    }
}
