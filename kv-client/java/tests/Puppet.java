package kv.client;

import com.google.protobuf.Any;
import com.google.protobuf.Duration;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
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
import java.util.ArrayDeque;
import java.util.Deque;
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

/** A node on loopback whose watches and replies a test speaks for, where the fake cluster is not enough. */
final class Puppet implements AutoCloseable {
    /** A watch that a client has asked for, and who it said it is. */
    record Asked(
            ServerCall<Kv.WatchRequest, Kv.WatchResponse> call, long id, Kv.StartWatch start, String authorization) {
        void send(Kv.WatchResponse.Builder response) {
            call.sendMessage(response.setWatchId(id).build());
        }
    }

    final BlockingQueue<Asked> watches = new LinkedBlockingQueue<>();
    final BlockingQueue<Long> stoppedWatches = new LinkedBlockingQueue<>();
    final BlockingQueue<Kv.PipelineCall> calls = new LinkedBlockingQueue<>();
    final AtomicBoolean answersPings = new AtomicBoolean(true);
    final AtomicInteger callsMax = new AtomicInteger();
    private final AtomicInteger logins = new AtomicInteger();
    private final Deque<Kv.PipelineReply.Builder> replies = new ArrayDeque<>();
    private final Deque<Consumer<Kv.PipelineReply.Builder>> unanswered = new ArrayDeque<>();
    private final Server server;
    private final int port;

    Puppet() {
        // Its routes take longer than one of several nodes gets for them.
        Executor slowly = CompletableFuture.delayedExecutor(1200, TimeUnit.MILLISECONDS);
        var data = ServerServiceDefinition.builder("kv.v1.KvService")
                .addMethod(Rpc.PIPELINE, (call, headers) -> listen(call, request -> receive(call, request)))
                .addMethod(
                        Rpc.LIST_ROUTES,
                        (call, headers) -> listen(
                                call,
                                request -> slowly.execute(() -> answer(
                                        call,
                                        Kv.ListRoutesResponse.newBuilder()
                                                .setClusterId("slow")
                                                .addShards(route())
                                                .build()))))
                .addMethod(Rpc.WATCH, (call, headers) -> listen(call, request -> receive(call, headers, request)));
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
            port = server.getPort();
        } catch (IOException error) {
            throw new UncheckedIOException(error);
        }
    }

    private Kv.ShardRoute.Builder route() {
        var replica =
                Kv.RouteReplica.newBuilder().setNodeId(1).setAddress(address()).setVoter(true);
        return Kv.ShardRoute.newBuilder()
                .setShardId(1)
                .setEpoch(1)
                .setLeaderNodeId(1)
                .addReplicas(replica);
    }

    private synchronized void receive(
            ServerCall<Kv.PipelineRequest, Kv.PipelineResponse> stream, Kv.PipelineRequest request) {
        for (Kv.PipelineCall call : request.getCallsList()) {
            calls.add(call);
            unanswered.add(reply -> stream.sendMessage(Kv.PipelineResponse.newBuilder()
                    .addReplies(reply.setId(call.getId()))
                    .setCallsMax(callsMax.get())
                    .build()));
        }
        stream.request(1);
        sendReplies();
    }

    private void receive(
            ServerCall<Kv.WatchRequest, Kv.WatchResponse> stream, Metadata headers, Kv.WatchRequest request) {
        if (request.hasStop()) {
            stoppedWatches.add(request.getWatchId());
        } else {
            String authorization = headers.get(Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER));
            watches.add(new Asked(stream, request.getWatchId(), request.getStart(), String.valueOf(authorization)));
        }
        stream.request(1);
    }

    /** Scripts the reply to the next call, which may already have arrived. */
    synchronized void reply(Kv.PipelineReply.Builder reply) {
        replies.add(reply);
        sendReplies();
    }

    private void sendReplies() {
        while (!replies.isEmpty() && !unanswered.isEmpty()) {
            unanswered.remove().accept(replies.remove());
        }
    }

    void refuse(String reason) {
        var info = ErrorInfo.newBuilder().setDomain("kv.v1").setReason(reason).build();
        reply(Kv.PipelineReply.newBuilder().setFailure(Kv.Failure.newBuilder().addDetails(Any.pack(info))));
    }

    /** Refuses the next call with a retry delay that exceeds its deadline. */
    void refuseUntilTooLate() {
        var info =
                ErrorInfo.newBuilder().setDomain("kv.v1").setReason("NO_LEADER").build();
        var retry = RetryInfo.newBuilder()
                .setRetryDelay(Duration.newBuilder().setSeconds(3600))
                .build();
        reply(Kv.PipelineReply.newBuilder()
                .setFailure(Kv.Failure.newBuilder()
                        .setMessage("no leader")
                        .addDetails(Any.pack(info))
                        .addDetails(Any.pack(retry))));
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
        return "127.0.0.1:" + port;
    }

    @Override
    public void close() {
        server.shutdownNow();
    }
}
