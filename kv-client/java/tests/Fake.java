package kv.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.PrintStream;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.function.BooleanSupplier;
import org.junit.jupiter.api.function.Executable;

/** The fake cluster of kv-client/spec, as a process, and what tests wait with. */
final class Fake implements AutoCloseable {
    /** A busy machine is no reason for a test to fail. */
    static final Duration PATIENT = Duration.ofSeconds(60);

    private final Process process;
    private final BufferedReader answers;
    private final PrintStream commands;

    Fake() {
        try {
            process = new ProcessBuilder(requireNonNull(System.getenv("KV_SPEC")), "fake")
                    .redirectError(ProcessBuilder.Redirect.INHERIT)
                    .start();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
        answers = process.inputReader(UTF_8);
        commands = new PrintStream(process.getOutputStream(), true, UTF_8);
    }

    JsonObject tell(String command) {
        commands.println(command);
        try {
            return JsonParser.parseString(answers.readLine()).getAsJsonObject();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private List<String> list(String command, String field) {
        return tell(command).getAsJsonArray(field).asList().stream()
                .map(JsonElement::getAsString)
                .toList();
    }

    String[] nodes(int count) {
        return list("nodes " + count, "endpoints").toArray(String[]::new);
    }

    String[] nodes(int count, int shards) {
        return list("nodes " + count + " shards=" + shards, "endpoints").toArray(String[]::new);
    }

    List<String> sent(int count) {
        return list("sent " + count, "sent");
    }

    static ClientBuilder patient(String... endpoints) {
        return KvClient.builder(endpoints)
                .timeout(PATIENT)
                .attemptTimeout(PATIENT)
                .connectTimeout(PATIENT);
    }

    static Throwable failure(CompletableFuture<?> future) {
        return Futures.unwrap(assertThrows(CompletionException.class, future::join));
    }

    static boolean succeeds(CompletableFuture<?> call) {
        return call.handle((value, error) -> error == null).join();
    }

    static void assertRefused(Executable call) {
        assertEquals("REFUSED", assertThrows(KvException.class, call).reason());
    }

    static List<String> keys(List<Entry> entries) {
        return entries.stream().map(entry -> entry.key().text()).toList();
    }

    static void await(BooleanSupplier condition) throws InterruptedException {
        Deadline deadline = Deadline.after(PATIENT);
        while (!condition.getAsBoolean()) {
            assertFalse(deadline.isOver(), "waited in vain");
            Thread.sleep(10);
        }
    }

    @Override
    public void close() {
        process.destroy();
    }
}
