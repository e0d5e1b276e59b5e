package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.Test;

/** Pages, internal rows, and reads of a keyspace that is created again, against a real node. */
final class ScansTest extends LocalNode {
    /** Another client recreates the keyspace, so that the routes of {@link #kv} are outdated. */
    private void recreate(String name, KeyspaceOptions options, String... keys) {
        try (KvClient other = Fake.patient(address).build()) {
            other.deleteKeyspace(name);
            Keyspace created = other.createKeyspace(name, options);
            List.of(keys).forEach(key -> created.put(key, ""));
        }
    }

    @Test
    void fullPagesListEveryKeyOfAHashKeyspaceOnce() {
        Batch users = new Batch();
        for (int user = 0; user < 101; user++) {
            users.put("user/" + user, "");
        }
        kv.batch(users);
        Scan scan = Scan.prefix("user/");
        assertEquals(100, kv.scanPage(scan).entries().size());
        List<Entry> listed = new ArrayList<>();
        List<Integer> sizes = new ArrayList<>();
        for (Optional<String> cursor = Optional.of(""); cursor.isPresent(); ) {
            ScanPage page = kv.async().scanPage(scan.limit(30), cursor.get()).join();
            listed.addAll(page.entries());
            sizes.add(page.entries().size());
            cursor = page.cursor();
        }
        assertEquals(List.of(30, 30, 30, 11), sizes);
        assertEquals(kv.scan(scan).toList(), listed);
        String foreign = kv.scanPage(scan).cursor().orElseThrow();
        assertEquals(
                "CURSOR_MISMATCH",
                assertThrows(KvException.class, () -> kv.scanPage(Scan.all(), foreign))
                        .reason());
    }

    @Test
    void internalRowsAreOmittedOnRequest() {
        Keyspace space = kv.createKeyspace("internal", KeyspaceOptions.range());
        try (Lease lease = space.lease(Duration.ofHours(1));
                Lock lock = space.lock(LockRequest.named("a").ttl(Duration.ofHours(1)))) {
            space.batch(new Batch().require(lock.guard()).put("key", "", Expiry.with(lease)));
            Scan own = Scan.all().userKeysOnly();
            assertEquals(List.of(4L, 1L), List.of(space.count(Scan.all()), space.count(own.reverse())));
            assertEquals(List.of("key"), Fake.keys(space.scan(own).toList()));
            assertEquals(List.of("key"), Fake.keys(space.scanPage(own.reverse()).entries()));
        }
    }

    @Test
    void aNewScanFollowsTheNameAndARunningOneFails() {
        Keyspace space = kv.keyspace("scanned");
        recreate("scanned", KeyspaceOptions.range(), "a", "b");
        Page first = space.async().scan(Scan.all().pageSize(1)).join();
        recreate("scanned", KeyspaceOptions.hash().shards(1), "c");
        assertEquals(List.of("c"), Fake.keys(space.scan(Scan.all()).toList()));
        assertEquals(
                "REFUSED",
                assertInstanceOf(KvException.class, Fake.failure(first.next())).reason());
        recreate("scanned", KeyspaceOptions.range(), "d");
        assertEquals(List.of("d"), Fake.keys(space.transaction(tx -> tx.scan(Scan.all()))));
    }

    @Test
    void aRunOnASnapshotEndsWithItsKeyspace() {
        KeyspaceOptions options = KeyspaceOptions.range().retention(Duration.ofHours(1));
        recreate("bank", options, "ann", "bob");
        Keyspace bank = kv.keyspace("bank");
        AtomicInteger runs = new AtomicInteger();
        Fake.assertRefused(() -> bank.transaction(tx -> {
            Optional<Entry> ann = tx.get("ann");
            if (runs.incrementAndGet() == 1) {
                bank.put("ann", "changed");
            } else {
                recreate("bank", options, "ann", "bob");
            }
            return List.of(ann, tx.get("bob"));
        }));
        assertEquals(2, runs.get());
    }
}
