package kv.cookbook;

import io.opentelemetry.api.OpenTelemetry;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.atomic.AtomicBoolean;
import kv.client.*;

/** Uses the calls that release 07e7b54f added to the Java client, blocking and with futures, and prints OK. */
public final class Cookbook {
    private static final Duration MINUTE = Duration.ofMinutes(1);
    private static final Expiry LATER = Expiry.after(Duration.ofHours(1));

    private Cookbook() {}

    public static void main(String[] arguments) throws Exception {
        Path tokenFile = Path.of(System.getenv("TOKEN_FILE"));
        String token = Files.readString(tokenFile).strip();
        for (Credentials credentials : List.of(Credentials.token(token), Credentials.tokenProvider(() -> token))) {
            try (KvClient kv = builder(credentials).listener(new OpenTelemetryListener(OpenTelemetry.noop())).connect()) {
                equal(kv.get("nothing"), Optional.empty());
            }
        }
        AtomicBoolean sawPut = new AtomicBoolean();
        RequestListener listener = request -> result -> {
            boolean isPut = request.operation().equals("put") && request.keyspace().equals("calls");
            if (isPut && result.error().isEmpty() && result.attempts() >= 1 && !result.duration().isZero()) {
                sawPut.set(true);
            }
        };
        try (KvClient kv = builder(Credentials.tokenFile(tokenFile)).compression(true).listener(listener).connect()) {
            Keyspace keyspace = kv.keyspace("calls");
            counters(keyspace);
            ranges(keyspace);
            listThenWatch(keyspace);
            election(keyspace);
            consumer(keyspace);
            withFutures(keyspace.async());
            errors(kv);
        }
        equal(sawPut.get(), true);
        equal(KvClient.VERSION.isEmpty(), false);
        System.out.println("OK");
    }

    private static ClientBuilder builder(Credentials credentials) throws Exception {
        Tls tls = Tls.trusting(Files.readString(Path.of(System.getenv("CA_FILE"))));
        return KvClient.builder(System.getenv("KV_ENDPOINTS").split(",")).tls(tls).credentials(credentials).timeout(MINUTE);
    }

    private static void counters(Keyspace kv) {
        equal(kv.increment("hits", 5, LATER).value(), 5L);
        equal(kv.increment(Bytes.of("hits"), 1, LATER).value(), 6L);
        equal(kv.increment(Bytes.of("hits"), 1).value(), 7L);
        Incremented counted = kv.increment("hits", -9);
        equal(counted, new Incremented(-2, kv.get("hits").orElseThrow().version()));
        equal(kv.delete("hits").deleted(), true);
    }

    private static Batch sixKeys() {
        return new Batch().put("a:1", "1").put("a:2", "1").put("b:1", "1").put("b:2", "1").put("c:1", "1").put("c:2", "1");
    }

    private static void ranges(Keyspace kv) {
        equal(kv.batch(sixKeys()).applied(), true);
        equal(kv.count(Scan.prefix("a:")), 2L);
        equal(kv.scan(Scan.all().reverse().limit(1)).map(Entry::key).toList(), List.of(Bytes.of("c:2")));
        equal(kv.deleteRange(DeleteRange.prefix("a:").dryRun()).deleted(), 2L);
        equal(kv.deleteRange(DeleteRange.prefix(Bytes.of("a:")).dryRun()).deleted(), 2L);
        equal(kv.deleteRange(DeleteRange.range("a:", "c:").dryRun()).deleted(), 4L);
        equal(kv.deleteRange(DeleteRange.range(Bytes.of("a:"), Bytes.of("c:")).dryRun()).deleted(), 4L);
        RangeDeleted removed = kv.deletePrefix("a:");
        equal(removed, new RangeDeleted(2, true, removed.version()));
        equal(kv.deleteRange("b:", "c:").atomic(), true);
        equal(kv.deletePrefix(Bytes.of("c:1")).deleted(), 1L);
        equal(kv.deleteRange(DeleteRange.all()).deleted(), 1L);
    }

    private static void listThenWatch(Keyspace kv) {
        kv.put("flag:old", "on");
        long snapshot = kv.snapshot(MINUTE);
        kv.put("flag:new", "on");
        try (Watcher changes = kv.watch(Watch.prefix("flag:").afterVersion(snapshot))) {
            equal(changes.next().orElseThrow().events().get(0).key(), Bytes.of("flag:new"));
        }
    }

    private static void election(Keyspace kv) {
        Election scheduler = kv.election("scheduler").ttl(MINUTE);
        equal(scheduler.leader(), Optional.empty());
        try (Lock term = scheduler.campaign("first"); LeaderObserver leaders = scheduler.observe()) {
            equal(leaders.next(), Optional.of(new Leader("first", term.token())));
            term.release();
            equal(leaders.nextAsync().join(), Optional.empty());
        }
    }

    private static void consumer(Keyspace kv) {
        Position start;
        try (Watcher orders = kv.watch(Watch.prefix("order:"))) {
            start = orders.position();
        }
        kv.put("order:1", "paid");
        ConsumerRequest request = ConsumerRequest.named("mails").prefix("order:").partitions(1);
        try (GroupConsumer mails = kv.consumer(request.after(start).owner("me").ttl(MINUTE).deliverySize(10))) {
            try (Delivery delivery = mails.next().orElseThrow()) {
                equal(delivery.events().get(0).key(), Bytes.of("order:1"));
                equal(List.of(delivery.partition(), delivery.isHeld()), List.of(0, true));
                equal(delivery.acknowledgeWith(new Batch().put("mail:1", "due")).applied(), true);
            }
            kv.put("order:2", "paid");
            mails.next(MINUTE).orElseThrow().acknowledge();
            kv.put("order:3", "paid");
            try (Delivery delivery = mails.next().orElseThrow()) {
                equal(delivery.events().get(0).key(), Bytes.of("order:3"));
                kv.transaction(transaction -> {
                    delivery.acknowledgeIn(transaction);
                    return true;
                });
            }
            mails.leave();
        }
        equal(kv.consumers(), List.of(new ConsumerGroup("mails", Bytes.of("order:"), 1)));
        equal(kv.resetConsumer(request), true);
        equal(kv.deleteConsumer("mails"), true);
    }

    private static void withFutures(AsyncKeyspace kv) {
        kv.deleteRange(DeleteRange.all()).join();
        equal(kv.batch(sixKeys()).join().applied(), true);
        kv.increment("a:1", 1).join();
        kv.increment("a:1", 1, LATER).join();
        kv.increment(Bytes.of("a:1"), 1).join();
        equal(kv.increment(Bytes.of("a:1"), 1, LATER).join().value(), 5L);
        equal(kv.count(Scan.range("a:", "c:")).join(), 4L);
        equal(kv.deletePrefix("a:").join().deleted(), 2L);
        equal(kv.deletePrefix(Bytes.of("b:")).join().deleted(), 2L);
        equal(kv.deleteRange("c:1", "c:3").join().deleted(), 2L);

        Election scheduler = kv.election("scheduler");
        try (Lock term = scheduler.campaignAsync("second").join()) {
            equal(scheduler.leaderAsync().join(), Optional.of(new Leader("second", term.token())));
        }

        ConsumerRequest request = ConsumerRequest.named("mails").prefix(Bytes.of("order:")).partitions(1);
        GroupConsumer mails = kv.consumer(request).join();
        next(kv, mails, "order:1").acknowledgeAsync().join();
        equal(next(kv, mails, "order:2").acknowledgeWithAsync(new Batch().put("mail:2", "due")).join().applied(), true);
        try (Delivery delivery = next(kv, mails, "order:3")) {
            kv.transaction(transaction -> delivery.acknowledgeIn(transaction)).join();
        }
        mails.leaveAsync().join();
        equal(kv.consumers().join().size(), 1);
        equal(kv.resetConsumer(request).join(), true);
        equal(kv.deleteConsumer("mails").join(), true);
    }

    private static Delivery next(AsyncKeyspace kv, GroupConsumer mails, String key) {
        kv.put(key, "paid").join();
        Delivery delivery = mails.nextAsync().join().orElseThrow();
        equal(delivery.events().get(0).key(), Bytes.of(key));
        return delivery;
    }

    private static void errors(KvClient kv) {
        try {
            kv.keyspace("nowhere").deletePrefix("a:");
        } catch (KvException.KeyspaceNotFound missing) {
            equal(missing.deleted(), 0L);
            return;
        }
        throw new AssertionError("keys of a missing keyspace were deleted");
    }

    private static void equal(Object found, Object expected) {
        if (!found.equals(expected)) {
            throw new AssertionError("found " + found + ", expected " + expected);
        }
    }
}
