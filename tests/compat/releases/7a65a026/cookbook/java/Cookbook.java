package kv.cookbook;

import java.util.Map;
import java.util.TreeSet;
import java.util.function.Consumer;
import kv.client.KvClient;

/** Runs one recipe of docs/develop/cookbook.md against the nodes in KV_ENDPOINTS. */
public final class Cookbook {
    private static final Map<String, Consumer<KvClient>> RECIPES = Map.of(
            "lock",
            Counting::run,
            "queue",
            Queue::run,
            "cache",
            Cache::run,
            "leaderboard",
            Leaderboard::run,
            "configuration",
            Configuration::run,
            "outbox",
            Outbox::run,
            "ledger",
            Ledger::run);

    private Cookbook() {}

    public static void main(String[] arguments) {
        Consumer<KvClient> recipe = arguments.length == 1 ? RECIPES.get(arguments[0]) : null;
        if (recipe == null) {
            System.err.println("specify one of " + new TreeSet<>(RECIPES.keySet()));
            System.exit(2);
            return;
        }
        try (KvClient kv = KvClient.connect(System.getenv().getOrDefault("KV_ENDPOINTS", "127.0.0.1:7001"))) {
            recipe.accept(kv);
        }
    }
}
