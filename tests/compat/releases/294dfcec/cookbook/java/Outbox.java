package kv.cookbook;

import java.util.function.Consumer;
import kv.client.Batch;
import kv.client.Condition;
import kv.client.Entry;
import kv.client.KvClient;
import kv.client.Lock;
import kv.client.Scan;

/** Transactional outbox: writes an order and its message atomically, and delivers each message at least once. */
final class Outbox {
    private static final String OUTBOX = "{outbox}:";

    private Outbox() {}

    static void run(KvClient kv) {
        place(kv, "1001");
        place(kv, "1002");
        place(kv, "1001");
        relay(kv, message -> System.out.println("sent: " + message));
        if (kv.scan(Scan.prefix(OUTBOX).limit(1)).findAny().isEmpty()) {
            System.out.println("the outbox is empty");
        }
        kv.write(new Batch().delete("order:1001").delete("order:1002"));
    }

    private static void place(KvClient kv, String id) {
        Batch both = new Batch()
                .require(Condition.absent("order:" + id))
                .put("order:" + id, "placed")
                .put(OUTBOX + id, "order " + id + " was placed");
        if (!kv.write(both).applied()) {
            System.out.println("order " + id + " was placed before");
        }
    }

    private static void relay(KvClient kv, Consumer<String> send) {
        try (Lock lock = kv.lock("outbox")) {
            for (Entry message : kv.scan(Scan.prefix(OUTBOX)).toList()) {
                send.accept(message.text());
                if (!kv.write(new Batch().require(lock.guard()).delete(message.key()))
                        .applied()) {
                    // The lock was lost, so the next relay resends the message.
                    return;
                }
            }
        }
    }
}
