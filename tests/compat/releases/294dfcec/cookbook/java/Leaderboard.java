package kv.cookbook;

import java.util.Locale;
import kv.client.Entry;
import kv.client.KvClient;
import kv.client.Scan;

/** A leaderboard: scores by player, and an index whose keys sort by descending score. */
final class Leaderboard {
    private static final String RANK = "{board}:rank:";

    private Leaderboard() {}

    static void run(KvClient kv) {
        add(kv, "ada", 30);
        add(kv, "bob", 50);
        add(kv, "cy", 20);
        add(kv, "dee", 10);
        add(kv, "ada", 40);

        int place = 0;
        for (Entry rank : kv.scan(Scan.prefix(RANK).limit(3)).toList()) {
            String name = rank.key().text().split(":", 4)[3];
            System.out.println(++place + ". " + name + " " + rank.text());
        }
        kv.scan(Scan.prefix("{board}:").keysOnly()).forEach(entry -> kv.delete(entry.key()));
    }

    private static void add(KvClient kv, String name, long more) {
        String score = "{board}:score:" + name;
        kv.transaction(tx -> {
            long before = Long.parseLong(tx.get(score).map(Entry::text).orElse("0"));
            String points = String.valueOf(before + more);
            return tx.delete(rank(name, before))
                    .put(rank(name, before + more), points)
                    .put(score, points);
        });
    }

    private static String rank(String name, long points) {
        return RANK + String.format(Locale.ROOT, "%010d:%s", 9_999_999_999L - points, name);
    }
}
