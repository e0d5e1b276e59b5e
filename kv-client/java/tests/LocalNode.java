package kv.client;

import static java.util.Objects.requireNonNull;

import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.ServerSocket;
import java.nio.file.Path;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.TestInstance;
import org.junit.jupiter.api.io.TempDir;

/** Gives the tests of a class a real node, and a client of it. */
@TestInstance(TestInstance.Lifecycle.PER_CLASS)
abstract class LocalNode {
    /** Outgoing connections use 127.0.0.1, so they cannot take a port that was found free here. */
    private static final String HOST = "127.0.83.3";

    String address;
    KvClient kv;
    private Process node;

    @BeforeAll
    final void start(@TempDir Path directory) throws IOException, InterruptedException {
        try (ServerSocket free = new ServerSocket()) {
            free.bind(new InetSocketAddress(HOST, 0));
            address = HOST + ":" + free.getLocalPort();
        }
        Path program = Path.of(requireNonNull(System.getenv("KV_SPEC"))).resolveSibling("kv-node");
        node = new ProcessBuilder(
                        program.toString(),
                        "--bootstrap",
                        "--data-dir=" + directory,
                        "--listen=" + address,
                        "--http-listen=127.0.83.4:0",
                        "--memory-budget=512MiB")
                .inheritIO()
                .start();
        kv = Fake.patient(address).build();
        Fake.await(() -> Fake.succeeds(kv.async().get("a")));
    }

    @AfterAll
    final void stop() throws InterruptedException {
        kv.close();
        node.destroyForcibly().waitFor();
    }
}
