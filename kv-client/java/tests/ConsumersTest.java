package kv.client;

import static kv.client.Fake.assertRefused;
import static kv.client.Fake.succeeds;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import org.junit.jupiter.api.Test;

/** The parts of consumer groups and snapshots that the conformance driver does not reach, against a real node. */
final class ConsumersTest extends LocalNode {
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

    @Test
    void aReleaseEndsOnlyItsOwnSnapshot() {
        // Consumer groups give their keyspace a retention, which would keep both snapshots readable.
        Keyspace space = kv.createKeyspace("snapshots", KeyspaceOptions.range());
        PinnedSnapshot first = space.pinSnapshot(Duration.ofHours(1));
        PinnedSnapshot second = space.async().pinSnapshot(Duration.ofHours(1)).join();
        Keyspace atFirst = space.withReads(ReadMode.snapshot(first.at()));
        Keyspace atSecond = space.withReads(ReadMode.snapshot(second.at()));
        space.put("pinned", "new");
        space.releaseSnapshot(first);
        assertThrows(KvException.class, () -> atFirst.get("pinned"));
        assertEquals(Optional.empty(), atSecond.get("pinned"));
        space.async().releaseSnapshot(second).join();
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
    void aReleasedDeliveryReturnsAfterABackoffWithTheNextAttempt() {
        GroupConsumer member = join("e");
        List.of("e{x}1", "e{x}2").forEach(key -> kv.put(key, ""));
        receive(member, "e{x}1").takeBack();
        Delivery delivery = receive(member, "e{x}1");
        for (int attempt = 1; attempt <= 3; attempt++) {
            assertEquals(attempt, delivery.attempt());
            Deadline earliest = Deadline.after(Redeliveries.backoff(attempt));
            delivery.close();
            delivery = receive(member, "e{x}1");
            assertTrue(earliest.isOver());
        }
        delivery.acknowledge();
        assertEquals(1, receive(member, "e{x}2").attempt());
    }

    /** Deletes the rows of a group, as an operator can while its members are suspended. */
    private void deleteRows(String name) {
        Batch rows = new Batch();
        kv.scan(Scan.prefix(ConsumerGroup.key(name))).forEach(entry -> rows.delete(entry.key()));
        kv.batch(rows);
    }

    private static void awaitError(GroupConsumer member, String reason) throws InterruptedException {
        Fake.await(() -> assertThrows(KvException.class, member::next).reason().equals(reason));
    }

    @Test
    void aMemberOfADeletedGroupWaitsForItsOwnDefinition() throws InterruptedException {
        GroupConsumer old = join("f");
        kv.put("f1", "");
        Delivery held = receive(old, "f1");
        deleteRows("f");
        awaitError(old, "NOT_FOUND");

        kv.consumer(ConsumerRequest.named("f").prefix("invoice").partitions(1)).leave();
        List<Entry> created = kv.scan(Scan.prefix("consumer:{f}:part:")).toList();
        kv.put("f2", "");
        awaitError(old, "REFUSED");
        assertRefused(held::acknowledge);
        assertEquals(created, kv.scan(Scan.prefix("consumer:{f}:part:")).toList());
        assertTrue(kv.deleteConsumer("f"));

        join("f").leave();
        kv.put("f3", "");
        Fake.await(() ->
                succeeds(old.nextAsync().thenAccept(next -> next.orElseThrow().close())));
        receive(old, "f3");
    }

    @Test
    void aMemberWhoseClaimSurvivesARedefinitionTakesNoPartition() throws InterruptedException {
        GroupConsumer old = join("g");
        kv.put("g1", "");
        Delivery held = receive(old, "g1");
        kv.put("consumer:{g}", "1 invoice");
        Optional<Entry> position = kv.get("consumer:{g}:part:0");
        held.close();
        assertRefused(old::next);
        assertEquals(position, kv.get("consumer:{g}:part:0"));
        Fake.await(() ->
                kv.count(Scan.prefix("consumer:{g}:members:")) + kv.count(Scan.prefix("consumer:{g}:reader:0:")) == 0);
        old.leave();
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
