package kv.cookbook;

import java.util.HashMap;
import java.util.Map;
import kv.client.Bytes;
import kv.client.Commit;
import kv.client.Entry;
import kv.client.Event;
import kv.client.KvClient;
import kv.client.KvException;
import kv.client.Scan;
import kv.client.Watch;
import kv.client.Watcher;

/** Configuration: a service keeps all keys with a prefix in memory, and misses no change. */
final class Configuration implements AutoCloseable {
    private static final String PREFIX = "config:";

    private final KvClient kv;
    private final Map<Bytes, Entry> settings = new HashMap<>();
    private Watcher changes;

    private Configuration(KvClient kv) {
        this.kv = kv;
        changes = load();
    }

    static void run(KvClient kv) {
        kv.put("config:timeout", "30");
        try (Configuration configuration = new Configuration(kv)) {
            configuration.show("timeout");
            configuration.followUntil(kv.put("config:timeout", "60"));
            configuration.show("timeout");
            configuration.followUntil(kv.delete("config:timeout").version());
            configuration.show("timeout");
        }
    }

    /** Starts the watch before the scan, so that no change is missed in between. */
    private Watcher load() {
        Watcher started = kv.watch(Watch.prefix(PREFIX));
        settings.clear();
        kv.scan(Scan.prefix(PREFIX)).forEach(entry -> settings.put(entry.key(), entry));
        return started;
    }

    /** A real service would run this loop indefinitely on a dedicated thread. */
    private void followUntil(long version) {
        try {
            for (Commit commit : changes) {
                commit.events().forEach(this::apply);
                if (commit.events().getFirst().version() >= version) {
                    return;
                }
            }
        } catch (KvException.PositionCollected tooLongAgo) {
            changes.close();
            changes = load();
        }
    }

    private void apply(Event event) {
        Entry known = settings.get(event.key());
        // The scan may already include this change.
        if (known == null || known.version() < event.version()) {
            event.value()
                    .ifPresentOrElse(
                            value -> settings.put(event.key(), new Entry(event.key(), value, event.version())),
                            () -> settings.remove(event.key()));
        }
    }

    private void show(String name) {
        Entry setting = settings.get(Bytes.of(PREFIX + name));
        System.out.println(name + " is " + (setting == null ? "not set" : setting.text()));
    }

    @Override
    public void close() {
        changes.close();
    }
}
