package kv.client;

import io.grpc.Metadata;
import io.grpc.Server;
import io.grpc.ServerCall;
import io.grpc.ServerServiceDefinition;
import io.grpc.Status;
import io.grpc.netty.shaded.io.grpc.netty.NettyServerBuilder;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.Consumer;
import kv.access.v1.Access;
import kv.v1.Kv;

/** A node on loopback whose watches a test speaks for, since the fake cluster has neither watches nor logins. */
final class Puppet implements AutoCloseable {
    /** A watch that a client has asked for, and who it said it is. */
    record Asked(ServerCall<Kv.WatchRequest, Kv.WatchResponse> call, Kv.StartWatch start, String authorization) {
        void send(Kv.WatchResponse.Builder response) {
            call.sendMessage(response.setWatchId(1).build());
        }
    }

    final BlockingQueue<Asked> watches = new LinkedBlockingQueue<>();
    final AtomicBoolean answersPings = new AtomicBoolean(true);
    private final AtomicInteger logins = new AtomicInteger();
    private final Server server;

    Puppet() {
        // Its routes take longer than one of several nodes gets for them.
        Executor slowly = CompletableFuture.delayedExecutor(1200, TimeUnit.MILLISECONDS);
        var data = ServerServiceDefinition.builder("kv.v1.KvService")
                .addMethod(Rpc.PIPELINE, (call, headers) -> listen(call, request -> {}))
                .addMethod(
                        Rpc.LIST_ROUTES,
                        (call, headers) -> listen(
                                call,
                                request -> slowly.execute(() -> answer(
                                        call,
                                        Kv.ListRoutesResponse.newBuilder()
                                                .setClusterId("slow")
                                                .build()))))
                .addMethod(
                        Rpc.WATCH,
                        (call, headers) -> listen(
                                call,
                                request -> watches.add(new Asked(
                                        call,
                                        request.getStart(),
                                        String.valueOf(headers.get(Metadata.Key.of(
                                                "authorization", Metadata.ASCII_STRING_MARSHALLER)))))));
        var access = ServerServiceDefinition.builder("kv.access.v1.AccessService")
                .addMethod(
                        Rpc.LOGIN,
                        (call, headers) -> listen(
                                call,
                                request -> answer(
                                        call,
                                        Access.LoginResponse.newBuilder()
                                                .setToken("token" + logins.incrementAndGet())
                                                .build())));
        var health = ServerServiceDefinition.builder("grpc.health.v1.Health")
                .addMethod(
                        Rpc.HEALTH,
                        (call, headers) -> listen(call, request -> {
                            if (answersPings.get()) {
                                answer(call, request);
                            }
                        }));
        try {
            server = NettyServerBuilder.forAddress(new InetSocketAddress(InetAddress.getLoopbackAddress(), 0))
                    .directExecutor()
                    .addService(data.build())
                    .addService(access.build())
                    .addService(health.build())
                    .build()
                    .start();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private static <Q, R> ServerCall.Listener<Q> listen(ServerCall<Q, R> call, Consumer<Q> heard) {
        call.sendHeaders(new Metadata());
        call.request(1);
        return new ServerCall.Listener<>() {
            @Override
            public void onMessage(Q request) {
                heard.accept(request);
            }
        };
    }

    private static <Q, R> void answer(ServerCall<Q, R> call, R response) {
        call.sendMessage(response);
        call.close(Status.OK, new Metadata());
    }

    String address() {
        return "127.0.0.1:" + server.getPort();
    }

    @Override
    public void close() {
        server.shutdownNow();
    }
}
