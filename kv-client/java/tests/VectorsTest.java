package kv.client;

import static java.util.Objects.requireNonNull;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.google.protobuf.ByteString;
import java.io.IOException;
import java.math.BigInteger;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.OffsetDateTime;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.TimeUnit;
import java.util.stream.IntStream;
import kv.v1.Kv;
import org.junit.jupiter.api.Test;

/** The pure parts decide as those of the Rust client. */
final class VectorsTest {
    private static List<JsonObject> cases(String name) throws IOException {
        JsonElement all = JsonParser.parseString(Files.readString(Path.of("../spec/vectors", name + ".json")));
        assertFalse(all.getAsJsonArray().isEmpty());
        return objects(all);
    }

    private static List<JsonObject> objects(JsonElement array) {
        return array.getAsJsonArray().asList().stream()
                .map(JsonElement::getAsJsonObject)
                .toList();
    }

    private static String text(JsonObject of, String field) {
        return of.get(field).getAsString();
    }

    private static long number(JsonObject of, String field) {
        return Long.parseUnsignedLong(text(of, field));
    }

    private static Bytes bytes(JsonObject of, String field) {
        return Bytes.of(HexFormat.of().parseHex(text(of, field)));
    }

    private static String word(Enum<?> value) {
        return value.name().toLowerCase(Locale.ROOT);
    }

    private static Refusal refusal(JsonObject of) throws IOException {
        return Refusal.of(Kv.Failure.parseFrom(bytes(of, "failure").wire));
    }

    @Test
    void timeoutsGrowAfterSlowAttemptsAndWithTheSizeOfARequest() throws IOException {
        for (JsonObject one : cases("timeouts")) {
            Duration timeout = Duration.ofMillis(number(one, "timeout_ms"));
            Duration elapsed = Duration.ofMillis(number(one, "elapsed_ms"));
            assertEquals(number(one, "next_ms"), Timeouts.next(timeout, elapsed).toMillis());
            assertEquals(
                    number(one, "next_setup_ms"),
                    Timeouts.nextSetup(timeout, elapsed).toMillis());
        }
        for (JsonObject one : cases("sizes")) {
            assertEquals(
                    number(one, "allowance_ms"),
                    Timeouts.sizeAllowance(one.get("bytes").getAsInt()).toMillis());
        }
    }

    @Test
    void silentStreamsAreCheckedAtTheSameTimes() throws IOException {
        for (JsonObject one : cases("silence")) {
            assertEquals(
                    number(one, "delay_ms"),
                    Timeouts.silenceCheckDelay(number(one, "silence_ms")).toMillis());
        }
    }

    @Test
    void patternsMatchTheSameKeys() throws IOException {
        for (JsonObject one : cases("patterns")) {
            Glob glob = new Glob(bytes(one, "pattern").wire);
            for (String list : List.of("matching", "others")) {
                for (JsonElement key : one.getAsJsonArray(list)) {
                    boolean matches = glob.matches(ByteString.fromHex(key.getAsString()));
                    assertEquals(list.equals("matching"), matches, () -> one.get("pattern") + " on " + key);
                }
            }
        }
    }

    @Test
    void keysHaveTheirSlotsAndEncodings() throws IOException {
        for (JsonObject one : cases("keys")) {
            Bytes key = bytes(one, "key");
            int keyspace = (int) number(one, "keyspace_id");
            assertEquals(number(one, "slot"), Keys.slot(key), one::toString);
            assertEquals(bytes(one, "hashed"), new Keys(keyspace, true).encode(key));
            assertEquals(bytes(one, "ranged"), new Keys(keyspace, false).encode(key));
        }
    }

    @Test
    void failuresHaveTheirReasonOutcomeAndRetry() throws IOException {
        for (JsonObject one : cases("errors")) {
            Refusal refusal = refusal(one);
            assertEquals(text(one, "reason"), refusal.reason(), one::toString);
            assertEquals(text(one, "outcome"), refusal.outcome.name(), one::toString);
            assertEquals(text(one, "retry"), word(refusal.again), one::toString);
            assertEquals(
                    one.get("retry_after_ms").isJsonNull() ? null : Duration.ofMillis(number(one, "retry_after_ms")),
                    refusal.retryAfter,
                    one::toString);
        }
    }

    @Test
    void failedAttemptsLeadToTheSameDecisions() throws IOException {
        for (JsonObject one : cases("retry")) {
            Miss miss = one.has("failure")
                    ? refusal(one)
                    : new Silence(Silence.Kind.valueOf(text(one, "silence").toUpperCase(Locale.ROOT)), "", true);
            var decision = Retry.decide(
                    miss,
                    (int) number(one, "attempt"),
                    Duration.ofMillis(number(one, "remaining_ms")),
                    one.get("budget").getAsBoolean());
            assertEquals(text(one, "decision"), word(decision.step()), one::toString);
            if (one.has("window_ms")) {
                assertEquals(number(one, "least_ms"), decision.least().toMillis(), one::toString);
                assertEquals(number(one, "window_ms"), decision.window().toMillis(), one::toString);
            }
        }
    }

    @Test
    void lanesNumberWritesTheSame() throws IOException {
        for (JsonObject one : cases("sessions")) {
            Session.Lane lane = new Session.Lane();
            Map<String, Session.Write> writes = new HashMap<>();
            Map<ByteString, Integer> clients = new HashMap<>();
            for (JsonObject step : objects(one.get("steps"))) {
                if (step.has("begin")) {
                    writes.put(text(step, "begin"), lane.begin());
                } else if (step.has("finish")) {
                    requireNonNull(writes.remove(text(step, "finish"))).finish();
                } else if (step.has("pass")) {
                    IntStream.range(0, (int) number(step, "pass"))
                            .forEach(any -> lane.begin().finish());
                } else {
                    Kv.Session session =
                            requireNonNull(writes.get(text(step, "look"))).wire();
                    clients.putIfAbsent(session.getClientId(), clients.size());
                    assertEquals(step.get("client").getAsInt(), clients.get(session.getClientId()));
                    assertEquals(number(step, "sequence"), session.getSequence());
                    assertEquals(number(step, "lowest_unfinished"), session.getLowestUnfinished());
                }
            }
        }
    }

    @Test
    void circuitsAdmitTheSame() throws IOException {
        for (JsonObject one : cases("circuit")) {
            Circuit circuit = new Circuit();
            for (JsonObject step : objects(one.get("steps"))) {
                long now = TimeUnit.MILLISECONDS.toNanos(number(step, "at_ms"));
                switch (text(step, "do")) {
                    case "fail" -> circuit.failed(now, 0);
                    case "succeed" -> circuit.succeeded();
                    default -> assertEquals(text(step, "admission"), word(circuit.admit(now)), step::toString);
                }
            }
        }
    }

    @Test
    void budgetsGrantTheSame() throws IOException {
        for (JsonObject one : cases("budget")) {
            Budget budget = new Budget();
            for (JsonObject step : objects(one.get("steps"))) {
                if (step.has("earn")) {
                    IntStream.range(0, (int) number(step, "earn")).forEach(any -> budget.earn());
                } else {
                    assertEquals(
                            number(step, "granted"),
                            IntStream.range(0, (int) number(step, "spend"))
                                    .filter(any -> budget.spend())
                                    .count());
                }
            }
        }
    }

    @Test
    void consumersReceiveTheSameKeys() throws IOException {
        for (JsonObject one : cases("consumers")) {
            List<Event> commit = one.getAsJsonArray("commit").asList().stream()
                    .map(key -> new Event(Bytes.of(key.getAsString()), Optional.empty(), 1, Optional.empty()))
                    .toList();
            assertEquals(
                    one.getAsJsonArray("delivered").asList().stream()
                            .map(JsonElement::getAsString)
                            .toList(),
                    ConsumerGroup.deliverable(commit).stream()
                            .map(event -> event.key().text())
                            .toList());
        }
    }

    private static Object part(JsonObject part) {
        if (part.has("integer")) {
            return new BigInteger(text(part, "integer"));
        }
        return part.has("time") ? OffsetDateTime.parse(text(part, "time")) : text(part, "string");
    }

    private static List<String> strings(JsonObject of, String field) {
        return of.getAsJsonArray(field).asList().stream()
                .map(JsonElement::getAsString)
                .toList();
    }

    @Test
    void orderedKeysAreBuiltAndSplitAlike() throws IOException {
        for (JsonObject one : cases("ordered_keys")) {
            if (one.has("parts")) {
                Object[] parts = objects(one.get("parts")).stream()
                        .map(VectorsTest::part)
                        .toArray();
                if (one.get("key").isJsonNull()) {
                    assertThrows(KvException.InvalidRequest.class, () -> OrderedKey.of(parts), one::toString);
                } else {
                    assertEquals(text(one, "key"), OrderedKey.of(parts));
                    assertEquals(text(one, "key") + "/", OrderedKey.prefix(parts));
                    assertEquals(strings(one, "split"), OrderedKey.split(text(one, "key")));
                }
            } else if (one.get("split").isJsonNull()) {
                assertThrows(
                        KvException.InvalidRequest.class, () -> OrderedKey.split(bytes(one, "bytes")), one::toString);
            } else {
                assertEquals(strings(one, "split"), OrderedKey.split(bytes(one, "bytes")));
            }
        }
    }

    @Test
    void cursorsAreTheSameText() throws IOException {
        for (JsonObject one : cases("cursors")) {
            if (one.get("bytes").isJsonNull()) {
                assertThrows(KvException.InvalidRequest.class, () -> Cursors.decode(text(one, "text")), one::toString);
            } else {
                assertEquals(bytes(one, "bytes").wire, Cursors.decode(text(one, "text")));
                assertEquals(text(one, "text"), Cursors.encode(bytes(one, "bytes").wire));
            }
        }
    }

    @Test
    void redeliveriesWaitEquallyLong() throws IOException {
        for (JsonObject one : cases("redelivery")) {
            assertEquals(
                    number(one, "delay_ms"),
                    Redeliveries.backoff(one.get("attempt").getAsInt()).toMillis());
        }
    }

    @Test
    void theSameClaimsHoldALock() throws IOException {
        for (JsonObject one : cases("locks")) {
            List<Entry> claims = objects(one.get("claims")).stream()
                    .map(claim -> new Entry(Bytes.EMPTY, Bytes.of(text(claim, "value")), number(claim, "token")))
                    .toList();
            assertEquals(
                    strings(one, "holders"),
                    Claim.read(claims).stream()
                            .filter(Claim::holds)
                            .map(claim -> Long.toUnsignedString(claim.token()))
                            .toList());
        }
    }

    @Test
    void positionsAreStoredAsTheSameBytes() throws IOException {
        for (JsonObject one : cases("positions")) {
            Position position = Position.of(objects(one.get("reached")).stream()
                    .map(part -> Kv.WatchPosition.newBuilder()
                            .setStart(bytes(part, "start").wire)
                            .setEnd(bytes(part, "end").wire)
                            .setPlace(number(part, "place"))
                            .build())
                    .toList());
            assertEquals(bytes(one, "stored"), Bytes.of(position.toBytes()));
            assertEquals(position, Position.fromBytes(bytes(one, "stored").toArray()));
        }
    }
}
