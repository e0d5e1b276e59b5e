package kv.cookbook;

import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Optional;
import kv.client.*;

/** Uses the calls that release 0.1.2 added to the Java client, blocking and with futures, and prints OK. */
public final class Cookbook {
    private static final Duration MINUTE = Duration.ofMinutes(1);
    private static final Expiry LATER = Expiry.after(Duration.ofHours(1));
    private static final List<String> ITEMS = List.of("item/1", "item/2", "item/3");

    private Cookbook() {}

    public static void main(String[] arguments) throws Exception {
        orderedKeys();
        Tls tls = Tls.trusting(Files.readString(Path.of(System.getenv("CA_FILE"))));
        Credentials credentials = Credentials.tokenFile(Path.of(System.getenv("TOKEN_FILE")));
        ClientBuilder builder = KvClient.builder(System.getenv("KV_ENDPOINTS").split(","));
        try (KvClient client = builder.tls(tls).credentials(credentials).timeout(MINUTE).connect()) {
            Keyspace keyspace = client.keyspace("calls");
            pages(keyspace);
            userKeys(keyspace);
            transactions(keyspace);
            refusals(keyspace);
            redelivery(keyspace);
            withFutures(keyspace.async());
        }
        System.out.println("OK");
    }

    private static List<String> keys(List<Entry> entries) {
        return entries.stream().map(entry -> entry.key().text()).toList();
    }

    private static void orderedKeys() {
        String joined = OrderedKey.of("a/b", Instant.parse("2030-01-04T17:38:05Z"), 42, -1L);
        equal(joined, "a%2Fb/20300104T173805.000000Z/00000000000000000042/-99999999999999999999");
        equal(OrderedKey.split(joined).subList(0, 2), List.of("a/b", "20300104T173805.000000Z"));
        equal(OrderedKey.split(Bytes.of(joined)), OrderedKey.split(joined));
        equal(OrderedKey.prefix("a/b"), "a%2Fb/");
    }

    private static void pages(Keyspace kv) {
        for (String item : ITEMS) {
            kv.put(item, "1");
        }
        Scan items = Scan.prefix("item/").limit(2);
        ScanPage first = kv.scanPage(items);
        equal(keys(first.entries()), List.of("item/1", "item/2"));
        String cursor = first.cursor().orElseThrow();
        ScanPage last = kv.scanPage(items, cursor);
        equal(keys(last.entries()), List.of("item/3"));
        equal(last.cursor(), Optional.empty());
        equal(failure(() -> kv.scanPage(Scan.prefix("i"), cursor)).reason(), "CURSOR_MISMATCH");
    }

    private static void userKeys(Keyspace kv) {
        try (Lease lease = kv.lease(MINUTE)) {
            equal(kv.count(Scan.all()), 4L);
            equal(kv.count(Scan.all().userKeysOnly()), 3L);
            equal(keys(kv.scan(Scan.all().userKeysOnly()).toList()), ITEMS);
        }
    }

    private static void transactions(Keyspace kv) {
        kv.put("session", "empty", LATER);
        try (Lock lock = kv.lock("checkout")) {
            List<Entry> newest = kv.transaction(tx -> tx.require(lock.guard())
                    .add("stock", 2, 0, 5)
                    .add("visits", 1, 0, Long.MAX_VALUE, LATER)
                    .putKeepingTtl("session", "full")
                    .scan(Scan.prefix("item/").reverse().limit(2)));
            equal(keys(newest), List.of("item/3", "item/2"));
        }
        equal(kv.timeToLive("session").left().isPresent(), true);
        equal(kv.timeToLive("visits").left().isPresent(), true);
    }

    private static void refusals(Keyspace kv) {
        KvException oversold = failure(() -> kv.transaction(tx -> tx.add("stock", -3, 0, Long.MAX_VALUE)));
        KvException.OutOfBounds violation = (KvException.OutOfBounds) oversold;
        equal(List.of(violation.key(), violation.operation(), violation.current()), List.of(Bytes.of("stock"), 0, 2L));
        Condition isUnstocked = Condition.absent("stock");
        equal(failure(() -> kv.transaction(tx -> tx.require(isUnstocked).put("sold", "1"))).reason(), "REFUSED");
    }

    private static void redelivery(Keyspace kv) {
        try (GroupConsumer mails = kv.consumer(ConsumerRequest.named("mails").prefix("order/").partitions(1))) {
            kv.put("order/1", "paid");
            try (Delivery first = mails.next().orElseThrow()) {
                equal(first.attempt(), 1);
            }
            try (Delivery second = mails.next().orElseThrow()) {
                equal(second.attempt(), 2);
                second.acknowledge();
            }
        }
    }

    private static void withFutures(AsyncKeyspace kv) {
        Scan items = Scan.prefix("item/").limit(2);
        String cursor = kv.scanPage(items).join().cursor().orElseThrow();
        equal(keys(kv.scanPage(items, cursor).join().entries()), List.of("item/3"));
        kv.transaction(tx -> tx.require(Condition.exists("item/1")).add("stock", -1).putKeepingTtl("session", "paid")).join();
        equal(kv.get("stock").join().orElseThrow().text(), "1");
    }

    private static KvException failure(Runnable call) {
        try {
            call.run();
        } catch (KvException error) {
            return error;
        }
        throw new AssertionError("the call succeeded");
    }

    private static void equal(Object found, Object expected) {
        if (!found.equals(expected)) {
            throw new AssertionError("found " + found + ", expected " + expected);
        }
    }
}
