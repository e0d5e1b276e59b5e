package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;

import io.grpc.InsecureChannelCredentials;
import io.grpc.ManagedChannel;
import io.grpc.ManagedChannelRegistry;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * The connection pool, with one {@link Node} per address. Each connection has its own channel, so that the circuit
 * breaker, not gRPC's backoff, decides when to reconnect. Confined to the client's event loop.
 */
final class Pool {
    /** The first connection of a process loads Netty and TLS, which says nothing of the node. */
    private static final Duration LOADING = Duration.ofSeconds(2);

    private static final AtomicBoolean IS_LOADED = new AtomicBoolean();

    private final Loop loop;
    private final Settings settings;
    private final Login login;
    private final Map<String, Node> nodes = new HashMap<>();
    private final List<ManagedChannel> channels = new ArrayList<>();
    private boolean isClosed;

    Pool(Loop loop, Settings settings) {
        this.loop = loop;
        this.settings = settings;
        this.login = new Login(loop, settings.credentials());
    }

    /** Loads the classes of the messages, and finds gRPC's transport. */
    static void load() {
        requireNonNull(Rpc.PIPELINE);
        requireNonNull(ManagedChannelRegistry.getDefaultRegistry());
    }

    Duration connectTimeout() {
        return settings.connectTimeout();
    }

    /** Waits for the first token of a token file or provider. It must succeed before any node is asked. */
    CompletableFuture<Boolean> awaitToken(Job job, Deadline deadline) {
        return login.source == null ? completedFuture(true) : login.source.awaitFirst(job, deadline);
    }

    Node get(String address) {
        return nodes.computeIfAbsent(address, unknown -> new Node(unknown, this));
    }

    /** A connection that is still to be opened, and that ends if this takes too long. */
    Pipeline dial(String address, Duration timeout, Pipeline.Owner owner) {
        Tls tls = settings.tls();
        if (isClosed) {
            throw KvException.closed();
        }
        if (settings.credentials() != null && tls == null && !Addresses.isLoopback(address)) {
            throw Silence.unreachable("credentials cannot be sent in plaintext: connect over TLS");
        }
        ManagedChannel channel = Names.channel(address, tls == null ? InsecureChannelCredentials.create() : tls.wire)
                .executor(loop)
                .disableRetry()
                .disableServiceConfigLookUp()
                .maxInboundMessageSize(Rpc.MESSAGE_BYTES_MAX)
                .userAgent("kv-client-java")
                .build();
        channels.removeIf(ManagedChannel::isTerminated);
        channels.add(channel);
        Pipeline pipeline = new Pipeline(loop, channel, login, settings.compression(), owner);
        Duration limit = IS_LOADED.get() ? timeout : timeout.plus(LOADING);
        Runnable dropTimer = loop.schedule(
                limit.toNanos(), () -> pipeline.end(true, "no response within " + Durations.words(limit)));
        Futures.whenEnded(pipeline.opened, () -> {
            IS_LOADED.set(true);
            dropTimer.run();
        });
        return pipeline;
    }

    /** Ends all connections; gives the channels whose sockets may still be open. */
    List<ManagedChannel> close() {
        isClosed = true;
        if (login.source != null) {
            login.source.close();
        }
        List.copyOf(nodes.values()).forEach(Node::close);
        return List.copyOf(channels);
    }
}
