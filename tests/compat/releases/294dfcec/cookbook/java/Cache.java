package kv.cookbook;

import java.time.Duration;
import java.util.Optional;
import java.util.function.Supplier;
import kv.client.Condition;
import kv.client.Entry;
import kv.client.Expiry;
import kv.client.KvClient;
import kv.client.WriteResult;

/** Cache-aside: computes a value on a miss. Clients that miss concurrently all use the first stored value. */
final class Cache {
    private Cache() {}

    static void run(KvClient kv) {
        kv.delete("cache:price:7");
        show(kv, "price:7", () -> "42");
        show(kv, "price:7", () -> "43");
        kv.delete("cache:price:7");
        show(kv, "price:7", () -> "43");
        kv.delete("cache:price:7");
    }

    private static void show(KvClient kv, String name, Supplier<String> compute) {
        String key = "cache:" + name;
        Optional<Entry> cached = kv.get(key);
        if (cached.isPresent()) {
            System.out.println(name + " is " + cached.get().text() + " (cached)");
            return;
        }
        String value = compute.get();
        WriteResult stored = kv.compareAndSet(Condition.absent(key), value, Expiry.after(Duration.ofMinutes(1)));
        // If another client stored a value first, use that value.
        System.out.println(name + " is " + stored.current().map(Entry::text).orElse(value) + " (computed)");
    }
}
