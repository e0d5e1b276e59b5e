import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisURI;
import io.lettuce.core.codec.StringCodec;
import io.lettuce.core.masterreplica.MasterReplica;
import java.util.Arrays;
import java.util.Set;
import java.util.function.Consumer;
import java.util.stream.Collectors;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.Jedis;
import redis.clients.jedis.RedisSentinelClient;

/** Jedis and Lettuce as Sentinel clients. test_sentinel.py says how they are run. */
final class SentinelClient {
    private static final String SERVICE = "mymaster";
    private static final String[] SENTINELS = System.getenv("REDIS_URL").split(",");
    private static final int WRITES_MAX = 20_000;
    private static final long PAUSE_MS = 50;

    private SentinelClient() {}

    public static void main(String[] arguments) throws InterruptedException {
        String name = arguments[0];
        long timeoutMs = Long.parseLong(arguments[1]);
        Consumer<String> increment = switch (name) {
            case "jedis" -> jedis();
            case "jedis-pool" -> jedisPool();
            case "lettuce" -> RedisClient.create().connect(uri(timeoutMs)).sync()::incr;
            case "lettuce-master-replica" ->
                MasterReplica.connect(RedisClient.create(), StringCodec.UTF8, uri(timeoutMs))
                        .sync()::incr;
            default -> throw new IllegalArgumentException("unknown client " + name);
        };
        for (int count = 0; count < WRITES_MAX; count++) {
            try {
                increment.accept(name);
                System.out.println("done " + System.currentTimeMillis());
            } catch (RuntimeException error) {
                System.out.println("error " + error);
            }
            Thread.sleep(PAUSE_MS);
        }
    }

    private static Consumer<String> jedis() {
        Set<HostAndPort> sentinels =
                Arrays.stream(SENTINELS).map(HostAndPort::from).collect(Collectors.toSet());
        return RedisSentinelClient.builder()
                .masterName(SERVICE)
                .sentinels(sentinels)
                .build()::incr;
    }

    @SuppressWarnings("deprecation") // Most applications still use this class.
    private static Consumer<String> jedisPool() {
        var pool = new redis.clients.jedis.JedisSentinelPool(SERVICE, Set.of(SENTINELS));
        return key -> {
            try (Jedis connection = pool.getResource()) {
                connection.incr(key);
            }
        };
    }

    private static RedisURI uri(long timeoutMs) {
        String query = timeoutMs == 0 ? "" : "?timeout=" + timeoutMs + "ms";
        return RedisURI.create("redis-sentinel://" + String.join(",", SENTINELS) + query + "#" + SERVICE);
    }
}
