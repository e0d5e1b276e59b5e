package kv.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.Optional;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

/** Which nodes a client reaches. */
final class ConnectionsTest {
    /** Says what comes of connecting to each address. A process of its own, since a JVM reads at its start where names are looked up. */
    public static void main(String[] addresses) {
        for (String address : addresses) {
            try (KvClient kv = Fake.patient(address).connect()) {
                System.out.println(kv.clusterId().isPresent() ? "reached" : "refused");
            } catch (KvException.Unreachable error) {
                System.out.println(error.getMessage());
            }
        }
    }

    @Test
    void namesThatAreNoHostsOfAUrlAreLookedUpAllTheSame(@TempDir Path folder) throws IOException {
        Path hosts = Files.writeString(folder.resolve("hosts"), "127.0.0.1 kv-1 shop_kv_1 kv.1\n");
        try (Fake fake = new Fake()) {
            String port = fake.nodes(1)[0].replace("127.0.0.1", "");
            Process client = new ProcessBuilder(
                            Path.of(System.getProperty("java.home"), "bin", "java")
                                    .toString(),
                            "-XX:TieredStopAtLevel=1",
                            "--enable-native-access=ALL-UNNAMED",
                            "--sun-misc-unsafe-memory-access=allow",
                            "-Djdk.net.hosts.file=" + hosts,
                            "-cp",
                            System.getProperty("java.class.path"),
                            ConnectionsTest.class.getName(),
                            "kv-1" + port,
                            "shop_kv_1" + port,
                            "kv.1" + port,
                            "shop_kv_2" + port)
                    .redirectError(ProcessBuilder.Redirect.INHERIT)
                    .start();
            List<String> said = new String(client.getInputStream().readAllBytes(), UTF_8)
                    .lines()
                    .toList();
            assertEquals(
                    List.of("reached", "reached", "reached"),
                    said.stream().limit(3).toList());
            assertTrue(said.get(3).contains("shop_kv_2"), said::toString);
        }
    }

    @Test
    void theOnlyNodeGetsMoreTimeForItsRoutesThanOneOfSeveral() {
        try (Puppet node = new Puppet();
                KvClient kv = Fake.patient(node.address()).connect()) {
            assertEquals(Optional.of("slow"), kv.clusterId());
        }
    }
}
