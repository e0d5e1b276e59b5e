package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;

import com.google.protobuf.Empty;
import java.util.Comparator;
import java.util.List;
import java.util.Locale;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Stream;
import kv.client.wire.Admin;

/**
 * Creates, lists and deletes keyspaces. A deleted keyspace keeps its name briefly: listings omit it, and changes
 * wait until the name is free.
 */
final class Keyspaces {
    /** The internal keyspace that holds the cluster's metadata. */
    private static final String CATALOG = "system";

    private Keyspaces() {}

    /** Creates a keyspace, waits until it is ready, and returns the context of its requests. */
    static Job.Work<Requests> create(Requests requests, String name, KeyspaceOptions options) {
        Requests target = requests.in(name);
        requireNonNull(options, "options");
        return AdminCall.of(requests, call -> {
            AtomicBoolean isCreated = new AtomicBoolean();
            return call.job.repeat(() -> find(call, name).thenCompose(found -> {
                if (found.isEmpty()) {
                    return sendCreation(call, name, options, isCreated);
                }
                KeyspaceKind kind = found.get().kind();
                if (!isCreated.get() && !(options.ifNotExists && kind == options.kind())) {
                    String why = "keyspace \"%s\" already exists, as a %s keyspace"
                            .formatted(name, kind.name().toLowerCase(Locale.ROOT));
                    throw KvException.of("ALREADY_EXISTS", Outcome.NOT_APPLIED, why);
                }
                return found.get().isReady()
                        ? refreshRoutes(call, target.scope()).thenApply(any -> Optional.of(target))
                        : call.<Requests>pause("keyspace \"" + name + "\" is not ready yet");
            }));
        });
    }

    static Job.Work<List<KeyspaceInfo>> list(Requests requests) {
        return AdminCall.of(
                requests,
                call -> listAll(call)
                        .thenApply(all -> all.filter(info -> !info.isDeleted())
                                .sorted(Comparator.comparing(KeyspaceInfo::name))
                                .toList()));
    }

    static Job.Work<Boolean> delete(Requests requests, String name) {
        var request = Admin.DeleteKeyspaceRequest.newBuilder()
                .setName(requireNonNull(name, "name"))
                .build();
        return AdminCall.of(requests, call -> {
            // A second attempt could delete a new keyspace with the same name.
            var deleted = find(call, name)
                    .thenCompose(found -> call.send(Rpc.DELETE_KEYSPACE, request, AdminCall.Effect.CHANGE))
                    .thenApply(response -> true);
            return Futures.recover(deleted, KvException.KeyspaceNotFound.class, missing -> completedFuture(false));
        });
    }

    /** Returns empty, so that the keyspace is looked up again. */
    private static CompletableFuture<Optional<Requests>> sendCreation(
            AdminCall call, String name, KeyspaceOptions options, AtomicBoolean isCreated) {
        var effect = options.ifNotExists ? AdminCall.Effect.IDEMPOTENT : AdminCall.Effect.CHANGE;
        var sent = call.send(
                        Rpc.CREATE_KEYSPACE,
                        options.wire.toBuilder().setName(name).build(),
                        effect)
                .thenApply(response -> {
                    isCreated.set(true);
                    return Optional.<Requests>empty();
                });
        return Futures.recover(
                sent,
                KvException.AlreadyExists.class,
                taken -> call.pause("keyspace \"" + name + "\" is not listed yet"));
    }

    /** Cached routes may be those of a deleted keyspace with this name. */
    private static CompletableFuture<Boolean> refreshRoutes(AdminCall call, RouteCache scope) {
        if (scope.known == null) {
            return completedFuture(false);
        }
        var refreshed = scope.refresh(call.job, call.deadline).thenApply(routes -> true);
        return Futures.recover(refreshed, Miss.class, miss -> completedFuture(false));
    }

    private static CompletableFuture<Stream<KeyspaceInfo>> listAll(AdminCall call) {
        return call.send(Rpc.LIST_KEYSPACES, Empty.getDefaultInstance(), AdminCall.Effect.READ)
                .thenApply(response -> response.getKeyspacesList().stream()
                        .map(KeyspaceInfo::new)
                        .filter(info -> !info.name().equals(CATALOG)));
    }

    /** Looks a keyspace up, after waiting for a deletion in progress. */
    private static CompletableFuture<Optional<KeyspaceInfo>> find(AdminCall call, String name) {
        return call.job.repeat(() -> listAll(call).thenCompose(all -> {
            Optional<KeyspaceInfo> found =
                    all.filter(info -> info.name().equals(name)).findAny();
            return found.isPresent() && found.get().isDeleted()
                    ? call.<Optional<KeyspaceInfo>>pause("keyspace \"" + name + "\" is still being deleted")
                    : completedFuture(Optional.of(found));
        }));
    }
}
