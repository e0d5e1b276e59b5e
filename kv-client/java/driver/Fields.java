package kv.driver;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonNull;
import com.google.gson.JsonObject;
import com.google.gson.JsonPrimitive;
import java.time.Duration;
import java.util.HexFormat;
import java.util.List;
import java.util.Locale;
import java.util.Optional;
import java.util.stream.Stream;
import kv.client.Bytes;
import kv.client.Claim;
import kv.client.Condition;
import kv.client.ConsumerRequest;
import kv.client.DeleteRange;
import kv.client.Entry;
import kv.client.Event;
import kv.client.KeyspaceInfo;
import kv.client.KeyspaceOptions;
import kv.client.Leader;
import kv.client.LockMode;
import kv.client.LockRequest;
import kv.client.Position;
import kv.client.ReadMode;
import kv.client.Scan;
import kv.client.Watch;

/** A driver command, and the JSON encodings of keys and numbers. */
record Fields(JsonObject json) {
    boolean has(String name) {
        return json.has(name) && !json.get(name).isJsonNull();
    }

    String text(String name) {
        return json.get(name).getAsString();
    }

    Optional<String> maybe(String name) {
        return has(name) ? Optional.of(text(name)) : Optional.empty();
    }

    boolean flag(String name) {
        return has(name) && json.get(name).getAsBoolean();
    }

    long number(String name) {
        return Long.parseUnsignedLong(text(name));
    }

    long delta() {
        return Long.parseLong(text("delta"));
    }

    long min() {
        return maybe("min").map(Long::parseLong).orElse(Long.MIN_VALUE);
    }

    long max() {
        return maybe("max").map(Long::parseLong).orElse(Long.MAX_VALUE);
    }

    Optional<Duration> millis(String name) {
        return maybe(name).map(Long::parseLong).map(Duration::ofMillis);
    }

    /** Empty if it is missing. */
    Bytes bytes(String name) {
        return decode(maybe(name).orElse(""));
    }

    Fields object(String name) {
        return new Fields(json.getAsJsonObject(name));
    }

    Stream<JsonElement> list(String name) {
        return has(name) ? json.getAsJsonArray(name).asList().stream() : Stream.empty();
    }

    static Bytes decode(String text) {
        return Bytes.of(text.getBytes(ISO_8859_1));
    }

    /** Of names and values in turn. */
    static JsonObject answer(Object... parts) {
        JsonObject object = new JsonObject();
        for (int at = 0; at < parts.length; at += 2) {
            object.add((String) parts[at], encode(parts[at + 1]));
        }
        return object;
    }

    private static JsonElement encode(Object value) {
        return switch (value) {
            case JsonElement element -> element;
            case Optional<?> maybe -> maybe.map(Fields::encode).orElse(JsonNull.INSTANCE);
            case List<?> list -> {
                JsonArray array = new JsonArray();
                list.forEach(item -> array.add(encode(item)));
                yield array;
            }
            case Entry entry -> answer("key", entry.key(), "value", entry.value(), "version", entry.version());
            case Event event ->
                answer(
                        "key",
                        event.key(),
                        "value",
                        event.value(),
                        "version",
                        event.version(),
                        "previous",
                        event.previous());
            case Claim claim ->
                answer("owner", claim.owner(), "mode", claim.mode(), "token", claim.token(), "holds", claim.holds());
            case KeyspaceInfo info -> {
                String kind = info.kind().name().toLowerCase(Locale.ROOT);
                JsonObject object = answer("name", info.name(), "kind", kind, "retention_ms", info.retention());
                object.addProperty("shards", info.shards());
                object.addProperty("replicas", info.replicas());
                yield object;
            }
            case Leader leader -> answer("value", leader.value(), "token", leader.token());
            case Bytes bytes -> new JsonPrimitive(new String(bytes.toArray(), ISO_8859_1));
            case Duration time -> new JsonPrimitive(time.toMillis());
            case Boolean flag -> new JsonPrimitive(flag);
            case Integer number -> new JsonPrimitive(number);
            default -> new JsonPrimitive(value.toString());
        };
    }

    Scan scan() {
        Scan scan = has("prefix") ? Scan.prefix(bytes("prefix")) : Scan.range(bytes("start"), bytes("end"));
        scan = has("pattern") ? scan.matching(bytes("pattern")) : scan;
        scan = has("limit") ? scan.limit(number("limit")) : scan;
        scan = has("page_size") ? scan.pageSize(json.get("page_size").getAsInt()) : scan;
        scan = flag("reverse") ? scan.reverse() : scan;
        scan = flag("user_keys_only") ? scan.userKeysOnly() : scan;
        return flag("keys_only") ? scan.keysOnly() : scan;
    }

    KeyspaceOptions keyspaceOptions() {
        KeyspaceOptions options = KeyspaceOptions.hash();
        if (maybe("kind").equals(Optional.of("range"))) {
            Stream<JsonElement> keys = has("split_keys") ? list("split_keys") : Stream.empty();
            options = KeyspaceOptions.range(
                    keys.map(key -> decode(key.getAsString())).toList());
        }
        options = has("shards") ? options.shards(json.get("shards").getAsInt()) : options;
        options = has("replicas") ? options.replicas(json.get("replicas").getAsInt()) : options;
        options = options.retention(millis("retention_ms").orElse(Duration.ZERO));
        options = flag("without_fast_failover") ? options.withoutFastFailover() : options;
        return flag("if_not_exists") ? options.ifNotExists() : options;
    }

    DeleteRange deleteRange() {
        DeleteRange range = DeleteRange.all();
        if (has("prefix")) {
            range = DeleteRange.prefix(bytes("prefix"));
        } else if (!flag("all")) {
            range = DeleteRange.range(bytes("start"), bytes("end"));
        }
        return flag("dry_run") ? range.dryRun() : range;
    }

    ConsumerRequest consumer() {
        ConsumerRequest request = ConsumerRequest.named(text("name"));
        request = has("prefix") ? request.prefix(bytes("prefix")) : request;
        request = has("partitions") ? request.partitions(json.get("partitions").getAsInt()) : request;
        return request.ttl(millis("ttl_ms").orElse(request.ttl()));
    }

    Watch watch() {
        Watch watch = Watch.all();
        if (has("key")) {
            watch = Watch.key(bytes("key"));
        } else if (has("prefix")) {
            watch = Watch.prefix(bytes("prefix"));
        } else if (has("start") || has("end")) {
            watch = Watch.range(bytes("start"), bytes("end"));
        }
        watch = flag("keys_only") ? watch.keysOnly() : watch;
        watch = flag("previous") ? watch.previous() : watch;
        watch = has("after_version") ? watch.afterVersion(number("after_version")) : watch;
        return has("after") ? watch.after(Position.fromBytes(HexFormat.of().parseHex(text("after")))) : watch;
    }

    Condition condition() {
        if (has("value")) {
            return Condition.value(bytes("key"), bytes("value"));
        }
        if (has("version")) {
            return Condition.version(bytes("key"), number("version"));
        }
        return flag("exists") ? Condition.exists(bytes("key")) : Condition.absent(bytes("key"));
    }

    ReadMode readMode() {
        return switch (text("mode")) {
            case "lease" -> ReadMode.LEASE;
            case "stale" ->
                millis("max_ms")
                        .filter(most -> !most.isZero())
                        .map(ReadMode::stale)
                        .orElse(ReadMode.STALE);
            case "snapshot" -> ReadMode.snapshot(number("at"));
            default -> ReadMode.LINEARIZABLE;
        };
    }

    LockRequest lock() {
        LockRequest request = LockRequest.named(text("name"));
        String mode = maybe("mode").orElse("exclusive");
        if (mode.startsWith("among:")) {
            request = request.mode(LockMode.among(Integer.parseInt(mode.substring("among:".length()))));
        } else if (mode.equals("shared")) {
            request = request.mode(LockMode.SHARED);
        }
        return request.owner(maybe("owner").orElse(request.owner()))
                .ttl(millis("ttl_ms").orElse(request.ttl()));
    }
}
