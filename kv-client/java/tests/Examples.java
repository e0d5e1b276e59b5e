package kv.readme;

import static java.util.Objects.requireNonNull;

import java.io.IOException;
import java.net.URL;
import java.net.URLClassLoader;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.regex.Pattern;
import javax.tools.ToolProvider;
import kv.client.Batch;
import kv.client.KvClient;

/** Compiles the README's blocks other than the quick start and the test, and runs all but that of TLS at the first node of KV_ENDPOINTS. */
public final class Examples {
    private static final Pattern BLOCK = Pattern.compile("^```java\\n(.*?)^```", Pattern.MULTILINE | Pattern.DOTALL);
    private static final String IMPORTS =
            "import java.nio.file.*; import java.time.*; import java.util.*; import kv.client.*;\n";

    private Examples() {}

    /** {@code run README FOLDER}, or {@code forget} to delete the keys of the ten lines. */
    public static void main(String[] arguments) throws IOException, ReflectiveOperationException {
        String first = requireNonNull(System.getenv("KV_ENDPOINTS")).split(",", -1)[0];
        // A busy machine is no reason for an example to fail.
        try (KvClient kv =
                KvClient.builder(first).timeout(Duration.ofSeconds(50)).connect()) {
            kv.write(new Batch().delete("ann").delete("bob"));
            if (arguments[0].equals("run")) {
                run(kv, Files.readString(Path.of(arguments[1])), Files.createDirectories(Path.of(arguments[2])));
            }
        }
    }

    private static void run(KvClient kv, String readme, Path folder) throws IOException, ReflectiveOperationException {
        List<String> blocks = BLOCK.matcher(readme)
                .results()
                .map(block -> block.group(1))
                .skip(1)
                .filter(block -> !block.contains("@Test"))
                .toList();
        StringBuilder source = new StringBuilder(IMPORTS + "public class Blocks {\n");
        for (int at = 0; at < blocks.size(); at++) {
            source.append(
                    "public static void block" + at + "(KvClient kv) throws Exception {\n" + blocks.get(at) + "}\n");
        }
        Path file = Files.writeString(folder.resolve("Blocks.java"), source.append("}\n"));
        if (blocks.isEmpty()
                || ToolProvider.getSystemJavaCompiler()
                                .run(null, null, null, "-Xlint:all", "-Werror", "-proc:none", file.toString())
                        != 0) {
            throw new IllegalStateException("the README has no examples that compile");
        }
        try (URLClassLoader loader =
                new URLClassLoader(new URL[] {folder.toUri().toURL()})) {
            for (int at = 0; at < blocks.size(); at++) {
                if (!blocks.get(at).contains("Tls.")) {
                    loader.loadClass("Blocks")
                            .getMethod("block" + at, KvClient.class)
                            .invoke(null, kv);
                }
            }
        }
    }
}
