package kv.cookbook;

import java.time.Duration;
import java.util.Optional;
import java.util.function.Supplier;
import kv.client.Condition;
import kv.client.Entry;
import kv.client.Expiry;
import kv.client.KvClient;
import kv.client.WriteResult;

/** A cache: a value is computed when it is missing, and all who did so at the same time go on with the same one. */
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
        // If another one was faster, its value counts.
        System.out.println(name + " is " + stored.current().map(Entry::text).orElse(value) + " (computed)");
    }
}
