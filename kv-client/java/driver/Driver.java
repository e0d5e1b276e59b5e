package kv.driver;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.nio.file.Path;
import java.util.HexFormat;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import kv.client.Added;
import kv.client.AsyncKeyspace;
import kv.client.AsyncKvClient;
import kv.client.AsyncTransaction;
import kv.client.AsyncWatcher;
import kv.client.Batch;
import kv.client.Bytes;
import kv.client.ClientBuilder;
import kv.client.Commit;
import kv.client.Condition;
import kv.client.Credentials;
import kv.client.Delivery;
import kv.client.Election;
import kv.client.Expiry;
import kv.client.GroupConsumer;
import kv.client.KvClient;
import kv.client.KvException;
import kv.client.LeaderObserver;
import kv.client.Lease;
import kv.client.Lock;
import kv.client.Outcome;
import kv.client.Page;
import kv.client.Tls;
import kv.client.WriteResult;

/** The conformance test driver (kv-client/spec): executes JSON commands through the client's public API. */
public final class Driver {
    /** An invalid combination of arguments, which the client's types already rule out. */
    private static final class Inexpressible extends RuntimeException {
        private static final long serialVersionUID = 1;

        Inexpressible(String message) {
            super(message);
        }
    }

    private final Map<String, AsyncKvClient> clients = new ConcurrentHashMap<>();
    private final Map<String, Steered> transactions = new ConcurrentHashMap<>();
    private final Map<String, AsyncWatcher> watches = new ConcurrentHashMap<>();
    private final Map<String, Lease> leases = new ConcurrentHashMap<>();
    private final Map<String, Lock> locks = new ConcurrentHashMap<>();
    private final Map<String, LeaderObserver> observers = new ConcurrentHashMap<>();
    private final Map<String, GroupConsumer> consumers = new ConcurrentHashMap<>();
    private final Map<String, Delivery> deliveries = new ConcurrentHashMap<>();
    private final PrintStream out = new PrintStream(System.out, true, UTF_8);

    private Driver() {}

    public static void main(String[] arguments) throws IOException {
        Driver driver = new Driver();
        BufferedReader input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
        for (String line = input.readLine(); line != null; line = input.readLine()) {
            driver.serve(new Fields(JsonParser.parseString(line).getAsJsonObject()));
        }
        driver.clients.values().forEach(AsyncKvClient::close);
    }

    private void serve(Fields request) {
        JsonElement id = request.json().get("id");
        var _ = completedFuture(request)
                .thenCompose(this::run)
                .handle((ok, error) -> error == null
                        ? Fields.answer("id", id, "ok", ok)
                        : Fields.answer("id", id, "error", told(error)))
                .thenAccept(out::println);
    }

    private static JsonObject told(Throwable error) {
        if (error.getCause() instanceof KvException known) {
            return Fields.answer("reason", known.reason(), "outcome", known.outcome(), "message", known.getMessage());
        }
        if (error.getCause() instanceof Inexpressible invalid) {
            return Fields.answer(
                    "reason",
                    "INVALID_REQUEST",
                    "outcome",
                    Outcome.NOT_APPLIED,
                    "message",
                    requireNonNull(invalid.getMessage()));
        }
        return Fields.answer("reason", "DRIVER", "outcome", Outcome.UNKNOWN, "message", error);
    }

    private static <T> T named(Map<String, T> made, Fields request, String field) {
        return requireNonNull(made.get(request.text(field)), "no such " + field);
    }

    private static CompletableFuture<JsonObject> done(Runnable action) {
        action.run();
        return completedFuture(Fields.answer());
    }

    private CompletableFuture<JsonObject> run(Fields request) {
        String op = request.text("op");
        if (request.has("txn") && !op.equals("begin")) {
            return inTransaction(named(transactions, request, "txn"), request);
        }
        return switch (op) {
            case "connect" -> connect(request);
            case "close" -> done(named(clients, request, "client")::close);
            case "next" -> {
                AsyncWatcher watcher = named(watches, request, "watch");
                yield watcher.next()
                        .thenApply(commit ->
                                Fields.answer("events", commit.map(Commit::events), "position", watcher.position()));
            }
            case "stop" ->
                observers.containsKey(request.text("watch"))
                        ? done(named(observers, request, "watch")::close)
                        : done(named(watches, request, "watch")::close);
            case "version" -> completedFuture(Fields.answer("version", KvClient.VERSION));
            case "next_leader" ->
                named(observers, request, "watch")
                        .nextAsync()
                        .exceptionallyCompose(error -> error instanceof KvException.Closed
                                ? completedFuture(Optional.empty())
                                : CompletableFuture.failedFuture(error))
                        .thenApply(leader -> Fields.answer("leader", leader));
            case "receive" -> receive(request);
            case "acknowledge" ->
                named(deliveries, request, "consumer").acknowledgeAsync().thenApply(any -> Fields.answer());
            case "leave" -> named(consumers, request, "consumer").leaveAsync().thenApply(any -> Fields.answer());
            case "revoke" -> named(leases, request, "lease").revokeAsync().thenApply(any -> Fields.answer());
            case "release" -> named(locks, request, "lock").releaseAsync().thenApply(any -> Fields.answer());
            case "lost" ->
                (request.has("lease")
                                ? named(leases, request, "lease").lost()
                                : named(locks, request, "lock").lost())
                        .thenApply(any -> Fields.answer());
            default -> inKeyspace(keyspace(request), request);
        };
    }

    private CompletableFuture<JsonObject> connect(Fields request) {
        ClientBuilder builder = KvClient.builder(
                request.list("endpoints").map(JsonElement::getAsString).toArray(String[]::new));
        request.millis("timeout_ms").ifPresent(builder::timeout);
        request.millis("connect_timeout_ms").ifPresent(builder::connectTimeout);
        request.millis("attempt_timeout_ms").ifPresent(builder::attemptTimeout);
        builder.compression(request.flag("compression"));
        request.maybe("cluster_id").ifPresent(builder::clusterId);
        request.maybe("ca")
                .map(Tls::trusting)
                .map(tls -> request.has("certificate")
                        ? tls.withCertificate(request.text("certificate"), request.text("private_key"))
                        : tls)
                .ifPresent(builder::tls);
        request.maybe("bearer").map(Credentials::token).ifPresent(builder::credentials);
        request.maybe("token_file").map(Path::of).map(Credentials::tokenFile).ifPresent(builder::credentials);
        request.maybe("user")
                .map(user -> Credentials.password(user, request.text("password")))
                .ifPresent(builder::credentials);
        return builder.connectAsync().thenApply(client -> {
            clients.put(request.text("client"), client);
            return Fields.answer("cluster_id", client.clusterId());
        });
    }

    private CompletableFuture<JsonObject> receive(Fields request) {
        Optional.ofNullable(deliveries.remove(request.text("consumer"))).ifPresent(Delivery::close);
        return named(consumers, request, "consumer").nextAsync().thenApply(next -> {
            next.ifPresent(delivery -> keep(deliveries, request, "consumer", delivery));
            return Fields.answer("events", next.map(Delivery::events), "attempt", next.map(Delivery::attempt));
        });
    }

    private static Election election(AsyncKeyspace kv, Fields request) {
        Election election = kv.election(request.text("name"));
        return request.millis("ttl_ms").map(election::ttl).orElse(election);
    }

    private AsyncKeyspace keyspace(Fields request) {
        AsyncKeyspace keyspace = named(clients, request, "client");
        keyspace = request.maybe("keyspace").map(keyspace::keyspace).orElse(keyspace);
        keyspace = request.millis("timeout_ms").map(keyspace::withTimeout).orElse(keyspace);
        return request.has("read") ? keyspace.withReads(request.object("read").readMode()) : keyspace;
    }

    private Expiry expiry(Fields request) {
        return request.has("lease")
                ? Expiry.with(named(leases, request, "lease"))
                : request.millis("ttl_ms").map(Expiry::after).orElse(Expiry.NEVER);
    }

    private CompletableFuture<JsonObject> inTransaction(Steered steered, Fields request) {
        AsyncTransaction transaction = steered.transaction();
        return switch (request.text("op")) {
            case "get" -> transaction.get(request.bytes("key")).thenApply(entry -> Fields.answer("entry", entry));
            case "scan" -> transaction.scan(request.scan()).thenApply(entries -> Fields.answer("entries", entries));
            case "put" -> put(transaction, request);
            case "add" ->
                done(() -> transaction.add(
                        request.bytes("key"), request.delta(), request.min(), request.max(), expiry(request)));
            case "require" -> done(() -> transaction.require(required(request)));
            case "delete" -> done(() -> transaction.delete(request.bytes("key")));
            case "end" -> steered.end(request.flag("fail"));
            default -> throw new IllegalArgumentException("no op of a transaction: " + request.text("op"));
        };
    }

    private CompletableFuture<JsonObject> put(AsyncTransaction transaction, Fields request) {
        Bytes key = request.bytes("key");
        Bytes value = request.bytes("value");
        if (!request.flag("keep_ttl")) {
            return done(() -> transaction.put(key, value, expiry(request)));
        }
        if (request.has("ttl_ms") || request.has("lease")) {
            throw new Inexpressible("keep_ttl: cannot be combined with a TTL or a lease");
        }
        return transaction.putKeepingTtl(key, value).thenApply(written -> Fields.answer());
    }

    private Condition required(Fields request) {
        if (request.has("guard")) {
            return named(locks, request, "guard").guard();
        }
        return request.has("lease")
                ? named(leases, request, "lease").guard()
                : request.object("condition").condition();
    }

    private CompletableFuture<JsonObject> inKeyspace(AsyncKeyspace kv, Fields request) {
        Bytes key = request.bytes("key");
        return switch (request.text("op")) {
            case "get" -> kv.get(key).thenApply(entry -> Fields.answer("entry", entry));
            case "create_keyspace" ->
                kv.createKeyspace(request.text("name"), request.keyspaceOptions())
                        .thenApply(any -> Fields.answer());
            case "keyspaces" -> kv.keyspaces().thenApply(listed -> Fields.answer("keyspaces", listed));
            case "delete_keyspace" ->
                kv.deleteKeyspace(request.text("name")).thenApply(existed -> Fields.answer("existed", existed));
            case "get_many" ->
                kv.getMany(request.list("keys")
                                .map(item -> Fields.decode(item.getAsString()))
                                .toList())
                        .thenApply(entries -> Fields.answer("entries", entries));
            case "scan" ->
                kv.scan(request.scan())
                        .thenCompose(Page::toList)
                        .thenApply(entries -> Fields.answer("entries", entries));
            case "scan_page" ->
                kv.scanPage(request.scan(), request.maybe("cursor").orElse(null))
                        .thenApply(page -> Fields.answer("entries", page.entries(), "cursor", page.cursor()));
            case "put" ->
                kv.put(key, request.bytes("value"), expiry(request))
                        .thenApply(version -> Fields.answer("version", version));
            case "delete" ->
                kv.delete(key).thenApply(gone -> Fields.answer("version", gone.version(), "deleted", gone.deleted()));
            case "count" -> kv.count(request.scan()).thenApply(count -> Fields.answer("count", Math.toIntExact(count)));
            case "delete_range" ->
                kv.deleteRange(request.deleteRange())
                        .thenApply(gone -> Fields.answer(
                                "deleted",
                                Math.toIntExact(gone.deleted()),
                                "atomic",
                                gone.atomic(),
                                "version",
                                gone.version()));
            case "increment" ->
                kv.increment(key, request.delta(), expiry(request))
                        .thenApply(counter -> Fields.answer("value", counter.value(), "version", counter.version()));
            case "compare_and_set" -> {
                Condition condition = request.object("condition").condition();
                var written = request.has("value")
                        ? kv.compareAndSet(condition, request.bytes("value"), expiry(request))
                        : kv.compareAndDelete(condition);
                yield written.thenApply(result -> result.applied()
                        ? applied(result)
                        : Fields.answer("applied", false, "current", result.current()));
            }
            case "batch" ->
                kv.batchWithValues(batch(request)).thenApply(Driver::added).exceptionallyCompose(Driver::outOfBounds);
            case "expire" -> kv.expire(key, expiry(request)).thenApply(exists -> Fields.answer("exists", exists));
            case "time_to_live" ->
                kv.timeToLive(key).thenApply(ttl -> Fields.answer("exists", ttl.exists(), "ttl_ms", ttl.left()));
            case "snapshot" ->
                kv.snapshot(request.millis("keep_ms").orElseThrow()).thenApply(at -> Fields.answer("at", at));
            case "begin" -> keep(transactions, request, "txn", new Steered()).begin(kv);
            case "watch" ->
                kv.watch(request.watch())
                        .thenApply(watcher -> Fields.answer(
                                "position",
                                keep(watches, request, "watch", watcher).position()));
            case "lease" ->
                kv.lease(request.millis("ttl_ms").orElseThrow())
                        .thenApply(lease -> Fields.answer(
                                "lease_id",
                                HexFormat.of()
                                        .toHexDigits(keep(leases, request, "lease", lease)
                                                .id())));
            case "lock" ->
                request.millis("wait_ms")
                        .map(wait -> kv.tryLock(request.lock(), wait))
                        .orElseGet(() -> kv.lock(request.lock()).thenApply(Optional::of))
                        .thenApply(held -> Fields.answer(
                                "token",
                                held.map(lock ->
                                        keep(locks, request, "lock", lock).token())));
            case "campaign" ->
                election(kv, request)
                        .campaignAsync(request.text("value"))
                        .thenApply(lock -> Fields.answer(
                                "token", keep(locks, request, "lock", lock).token()));
            case "leader" -> election(kv, request).leaderAsync().thenApply(leader -> Fields.answer("leader", leader));
            case "observe" ->
                done(() ->
                        keep(observers, request, "watch", election(kv, request).observe()));
            case "consume" ->
                kv.consumer(request.consumer())
                        .thenCompose(member -> done(() -> keep(consumers, request, "consumer", member)));
            case "claims" -> kv.claims(request.text("name")).thenApply(claims -> Fields.answer("claims", claims));
            default -> throw new IllegalArgumentException("no op: " + request.text("op"));
        };
    }

    private static <T> T keep(Map<String, T> made, Fields request, String field, T value) {
        made.put(request.text(field), value);
        return value;
    }

    private static JsonObject applied(WriteResult result) {
        return Fields.answer("applied", true, "version", result.version());
    }

    private static JsonObject added(Added added) {
        WriteResult result = added.result();
        return result.applied()
                ? Fields.answer("applied", true, "version", result.version(), "values", added.values())
                : Fields.answer(
                        "applied", false, "failed_condition", result.failedCondition(), "current", result.current());
    }

    private static CompletableFuture<JsonObject> outOfBounds(Throwable error) {
        if (!(error.getCause() instanceof KvException.OutOfBounds bound)) {
            return CompletableFuture.failedFuture(error);
        }
        JsonObject fields =
                Fields.answer("key", bound.key(), "operation", bound.operation(), "current", bound.current());
        fields.addProperty("applied", false);
        fields.addProperty("message", bound.getMessage());
        return completedFuture(fields);
    }

    private Batch batch(Fields request) {
        Batch batch = new Batch();
        request.list("conditions").forEach(item -> batch.require(new Fields(item.getAsJsonObject()).condition()));
        if (request.has("guard")) {
            batch.require(named(locks, request, "guard").guard());
        }
        request.list("operations")
                .map(item -> new Fields(item.getAsJsonObject()))
                .forEach(write -> {
                    if (write.has("delta")) {
                        batch.add(write.bytes("key"), write.delta(), write.min(), write.max(), expiry(write));
                    } else if (write.has("value")) {
                        batch.put(write.bytes("key"), write.bytes("value"), expiry(write));
                    } else {
                        batch.delete(write.bytes("key"));
                    }
                });
        return batch;
    }
}
