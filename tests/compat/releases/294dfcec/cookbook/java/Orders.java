package kv.cookbook;

import static java.util.stream.Collectors.joining;

import java.time.Duration;
import java.time.Instant;
import java.util.StringJoiner;
import java.util.regex.Pattern;
import kv.client.Batch;
import kv.client.Bytes;
import kv.client.ConsumerRequest;
import kv.client.Delivery;
import kv.client.Event;
import kv.client.GroupConsumer;
import kv.client.Keyspace;
import kv.client.KeyspaceOptions;
import kv.client.KvClient;
import kv.client.KvException;
import kv.client.OrderedKey;
import kv.client.Scan;
import kv.client.ScanPage;

/** Orders: JSON values, a unique index, a paged index by time, a bounded stock, and a worker that writes receipts. */
final class Orders {
    private static final String KEYSPACE = "cookbook-orders";
    private static final String STOCK = OrderedKey.of("stock", "lamp");
    private static final String RECEIPTS = OrderedKey.of("count", "receipts");
    private static final Instant OPENING = Instant.parse("2030-01-04T17:38:00Z");

    /** Long enough for the client's retries to outlast the failure of a node. */
    private static final Duration TIMEOUT = Duration.ofSeconds(60);

    private Orders() {}

    static void run(KvClient kv) {
        Keyspace cluster = kv.withTimeout(TIMEOUT);
        run(cluster.createKeyspace(KEYSPACE, KeyspaceOptions.range().ifNotExists()), 6);
        cluster.deleteKeyspace(KEYSPACE);
    }

    /** Tries to sell one lamp more than the stock, in an empty range keyspace. */
    static void run(Keyspace keyspace, int count) {
        Keyspace shop = keyspace.withTimeout(TIMEOUT);
        shop.put(STOCK, String.valueOf(count - 1));
        try (GroupConsumer worker =
                shop.consumer(ConsumerRequest.named("receipts").prefix(OrderedKey.prefix("order")))) {
            register(shop, "ann", "ann@example.com");
            register(shop, "bob", "bob@example.com");
            register(shop, "eve", "ann@example.com");
            int placed = 0;
            for (int id = 1; id <= count; id++) {
                if (place(shop, id, id % 2 == 1 ? "ann" : "bob", OPENING.plusSeconds(id))) {
                    placed++;
                }
            }
            while (counter(shop, RECEIPTS) < placed) {
                writeReceipts(worker);
            }
        }
        System.out.println(counter(shop, RECEIPTS) + " receipts, " + counter(shop, STOCK) + " lamps left");
        list(shop, "ann");
    }

    /** Takes names and values in turn, which need no escapes. An application would use a library such as Jackson. */
    private static String json(Object... fields) {
        StringJoiner object = new StringJoiner(", ", "{", "}");
        for (int at = 0; at < fields.length; at += 2) {
            Object value = fields[at + 1];
            object.add("\"" + fields[at] + "\": " + (value instanceof Number ? value : "\"" + value + "\""));
        }
        return object.toString();
    }

    private static String field(String json, String name) {
        Pattern field = Pattern.compile("\"" + name + "\": *\"?([^\",}]*)");
        return field.matcher(json).results().findFirst().orElseThrow().group(1);
    }

    private static long counter(Keyspace shop, String key) {
        return shop.get(key).map(entry -> Long.parseLong(entry.text())).orElse(0L);
    }

    private static void register(Keyspace shop, String name, String email) {
        String index = OrderedKey.of("by-email", email);
        boolean isNew = shop.transaction(tx -> {
            if (tx.get(index).isPresent()) {
                return false;
            }
            tx.put(index, name).put(OrderedKey.of("user", name), json("email", email));
            return true;
        });
        if (!isNew) {
            System.out.println(email + " is taken");
        }
    }

    private static boolean place(Keyspace shop, long id, String name, Instant time) {
        try {
            shop.transaction(tx -> {
                String user = tx.get(OrderedKey.of("user", name)).orElseThrow().text();
                String order = json("id", id, "user", name, "email", field(user, "email"), "item", "lamp");
                return tx.put(OrderedKey.of("order", id), order)
                        .put(OrderedKey.of("by-user", name, time, id), Bytes.EMPTY)
                        .add(STOCK, -1, 0, Long.MAX_VALUE);
            });
            return true;
        } catch (KvException.OutOfBounds _) {
            System.out.println("order " + id + ": sold out");
            return false;
        }
    }

    /** Processes one delivery exactly once, because its receipts commit with its acknowledgement. */
    private static void writeReceipts(GroupConsumer worker) {
        try (Delivery delivery = worker.next().orElseThrow()) {
            Batch batch = new Batch().add(RECEIPTS, delivery.events().size());
            for (Event event : delivery.events()) {
                String order = event.value().orElseThrow().text();
                long id = Long.parseLong(field(order, "id"));
                batch.put(OrderedKey.of("receipt", id), json("order", id, "to", field(order, "email")));
            }
            try {
                delivery.acknowledgeWith(batch);
            } catch (KvException error) {
                // If the partition has moved, its next reader receives these orders.
                if (!error.reason().equals("REFUSED")) {
                    throw error;
                }
            }
        }
    }

    /** Prints the newest orders first. A web service would pass the cursor to the browser. */
    private static void list(Keyspace shop, String name) {
        Scan newest = Scan.prefix(OrderedKey.prefix("by-user", name)).reverse().limit(2);
        String cursor = null;
        do {
            ScanPage page = shop.scanPage(newest, cursor);
            if (!page.entries().isEmpty()) {
                String ids = page.entries().stream()
                        .map(entry ->
                                Long.parseLong(OrderedKey.split(entry.key()).getLast()))
                        .map(String::valueOf)
                        .collect(joining(", "));
                System.out.println(name + "'s orders: " + ids);
            }
            cursor = page.cursor().orElse(null);
        } while (cursor != null);
    }
}
