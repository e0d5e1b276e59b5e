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
            Ledger::run,
            "orders",
            Orders::run);

    private Cookbook() {}

    public static void main(String[] arguments) {
        Consumer<KvClient> recipe = arguments.length == 1 ? RECIPES.get(arguments[0]) : null;
        if (arguments.length == 3 && arguments[0].equals("orders") && arguments[2].matches("[1-9][0-9]{0,8}")) {
            recipe = kv -> Orders.run(kv.keyspace(arguments[1]), Integer.parseInt(arguments[2]));
        }
        if (recipe == null) {
            System.err.println("specify one of " + new TreeSet<>(RECIPES.keySet()) + ", or orders KEYSPACE COUNT");
            System.exit(2);
            return;
        }
        try (KvClient kv = KvClient.connect(System.getenv().getOrDefault("KV_ENDPOINTS", "127.0.0.1:7001"))) {
            recipe.accept(kv);
        }
    }
}
