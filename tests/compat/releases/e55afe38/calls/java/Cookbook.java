package kv.cookbook;

import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import kv.client.*;

/** Uses the calls that release e55afe38 added to the Java client, blocking and with futures, and prints OK. */
public final class Cookbook {
    private static final Duration HOUR = Duration.ofHours(1);

    private Cookbook() {}

    public static void main(String[] arguments) throws Exception {
        ClientBuilder builder = KvClient.builder(System.getenv("KV_ENDPOINTS").split(","))
                .tls(Tls.trusting(Files.readString(Path.of(System.getenv("CA_FILE")))))
                .credentials(Credentials.tokenFile(Path.of(System.getenv("TOKEN_FILE"))))
                .timeout(Duration.ofMinutes(1));
        try (KvClient kv = builder.connect()) {
            patterns(create(kv));
            equal(kv.deleteKeyspace("users"), true);
            equal(kv.deleteKeyspace("nowhere"), false);
            withFutures(kv.async());
        }
        System.out.println("OK");
    }

    private static Keyspace create(KvClient kv) {
        Keyspace users = kv.createKeyspace("users", KeyspaceOptions.range("m").replicas(3).retention(HOUR));
        kv.createKeyspace("users", KeyspaceOptions.range(List.of(Bytes.of("m"))).ifNotExists());
        KeyspaceInfo info = kv.keyspaces().stream().filter(one -> one.name().equals("users")).findAny().orElseThrow();
        equal(List.of(info.kind(), info.shards(), info.replicas(), info.retention()), List.of(KeyspaceKind.RANGE, 2, 3, HOUR));
        try {
            kv.createKeyspace("users");
        } catch (KvException.AlreadyExists expected) {
            return users;
        }
        throw new AssertionError("a keyspace was created twice");
    }

    private static void patterns(Keyspace users) {
        for (String key : List.of("ann:name", "ann:mail", "zoe:name")) {
            users.put(key, "1");
        }
        List<Bytes> names = users.scan(Scan.all().matching("*:name")).map(Entry::key).toList();
        equal(names, List.of(Bytes.of("ann:name"), Bytes.of("zoe:name")));
        equal(users.count(Scan.all().matching(Bytes.of("ann:*"))), 2L);
    }

    private static void withFutures(AsyncKeyspace kv) {
        AsyncKeyspace carts = kv.createKeyspace("carts", KeyspaceOptions.hash().shards(1)).join();
        carts.put("a", "1").join();
        equal(kv.keyspaces().join().stream().anyMatch(one -> one.name().equals("carts") && one.kind() == KeyspaceKind.HASH), true);
        equal(kv.deleteKeyspace("carts").join(), true);
    }

    private static void equal(Object found, Object expected) {
        if (!found.equals(expected)) {
            throw new AssertionError("found " + found + ", expected " + expected);
        }
    }
}
