package kv.client;

import com.google.protobuf.Empty;
import com.google.protobuf.Message;
import io.grpc.CallOptions;
import io.grpc.ClientCall;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.MethodDescriptor;
import io.grpc.Status;
import io.grpc.protobuf.ProtoUtils;
import java.util.Objects;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import kv.access.v1.Access;
import kv.client.wire.Admin;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/** The gRPC methods that the client calls, and the decoding of their errors. */
final class Rpc {
    /** Largest message either way. */
    static final int MESSAGE_BYTES_MAX = 8 << 20;

    /** Tags and lengths around one request on a stream, generously. */
    private static final int REQUEST_OVERHEAD_BYTES = 32;

    static final MethodDescriptor<Kv.PipelineRequest, Kv.PipelineResponse> PIPELINE = method(
            MethodDescriptor.MethodType.BIDI_STREAMING,
            "kv.v1.KvService/Pipeline",
            Kv.PipelineRequest.getDefaultInstance(),
            Kv.PipelineResponse.getDefaultInstance());
    static final MethodDescriptor<Kv.WatchRequest, Kv.WatchResponse> WATCH = method(
            MethodDescriptor.MethodType.BIDI_STREAMING,
            "kv.v1.KvService/Watch",
            Kv.WatchRequest.getDefaultInstance(),
            Kv.WatchResponse.getDefaultInstance());
    static final MethodDescriptor<Kv.ListRoutesRequest, Kv.ListRoutesResponse> LIST_ROUTES = method(
            MethodDescriptor.MethodType.UNARY,
            "kv.v1.KvService/ListRoutes",
            Kv.ListRoutesRequest.getDefaultInstance(),
            Kv.ListRoutesResponse.getDefaultInstance());
    static final MethodDescriptor<Access.LoginRequest, Access.LoginResponse> LOGIN = method(
            MethodDescriptor.MethodType.UNARY,
            "kv.access.v1.AccessService/Login",
            Access.LoginRequest.getDefaultInstance(),
            Access.LoginResponse.getDefaultInstance());

    static final MethodDescriptor<Admin.CreateKeyspaceRequest, Empty> CREATE_KEYSPACE = method(
            MethodDescriptor.MethodType.UNARY,
            "kv.admin.v1.AdminService/CreateKeyspace",
            Admin.CreateKeyspaceRequest.getDefaultInstance(),
            Empty.getDefaultInstance());
    static final MethodDescriptor<Empty, Admin.ListKeyspacesResponse> LIST_KEYSPACES = method(
            MethodDescriptor.MethodType.UNARY,
            "kv.admin.v1.AdminService/ListKeyspaces",
            Empty.getDefaultInstance(),
            Admin.ListKeyspacesResponse.getDefaultInstance());
    static final MethodDescriptor<Admin.DeleteKeyspaceRequest, Empty> DELETE_KEYSPACE = method(
            MethodDescriptor.MethodType.UNARY,
            "kv.admin.v1.AdminService/DeleteKeyspace",
            Admin.DeleteKeyspaceRequest.getDefaultInstance(),
            Empty.getDefaultInstance());

    /** Only that it is answered counts, so its fields are left out. */
    static final MethodDescriptor<Empty, Empty> HEALTH = method(
            MethodDescriptor.MethodType.UNARY,
            "grpc.health.v1.Health/Check",
            Empty.getDefaultInstance(),
            Empty.getDefaultInstance());

    private Rpc() {}

    private static <Q extends Message, R extends Message> MethodDescriptor<Q, R> method(
            MethodDescriptor.MethodType type, String name, Q request, R response) {
        return MethodDescriptor.newBuilder(ProtoUtils.marshaller(request), ProtoUtils.marshaller(response))
                .setType(type)
                .setFullMethodName(name)
                .build();
    }

    static int framedSize(Message request) {
        return request.getSerializedSize() + REQUEST_OVERHEAD_BYTES;
    }

    /** Refuses an oversized request, for which the node would end a stream that other requests share. */
    static void checkFits(Message request) {
        int size = framedSize(request);
        if (size > MESSAGE_BYTES_MAX) {
            throw Refusal.foreseen(
                    "INVALID_REQUEST",
                    "invalid request: it holds " + size + " bytes; at most " + MESSAGE_BYTES_MAX
                            + " fit into a message");
        }
    }

    /** Fails with a {@link Miss}. Whoever completes the future from outside ends the call. */
    static <Q, R> CompletableFuture<R> unary(
            ManagedChannel channel, MethodDescriptor<Q, R> method, Metadata headers, Q request, Deadline deadline) {
        CompletableFuture<R> result = new CompletableFuture<>();
        ClientCall<Q, R> call = channel.newCall(
                method, CallOptions.DEFAULT.withDeadlineAfter(deadline.remaining(), TimeUnit.NANOSECONDS));
        call.start(
                new ClientCall.Listener<>() {
                    private @Nullable R response;

                    @Override
                    public void onMessage(R message) {
                        response = message;
                    }

                    @Override
                    public void onClose(Status status, Metadata trailers) {
                        if (status.isOk() && response != null) {
                            result.complete(response);
                        } else {
                            result.completeExceptionally(miss(status, trailers));
                        }
                    }
                },
                headers);
        call.request(1);
        call.sendMessage(request);
        call.halfClose();
        Futures.then(result, response -> {}, error -> call.cancel("cancelled", null));
        return result;
    }

    /** What a node answered, or else that the connection broke. */
    static Miss miss(Status status, Metadata trailers) {
        Refusal refusal = Refusal.of(status, trailers);
        if (!refusal.reason().isEmpty()) {
            return refusal;
        }
        return switch (status.getCode()) {
            case DEADLINE_EXCEEDED -> Silence.timedOut(true);
            case OK, UNKNOWN, UNAVAILABLE, INTERNAL, CANCELLED ->
                new Silence(Silence.Kind.LOST, describe(status), true);
            default -> refusal;
        };
    }

    /** Whether a text of {@link #describe} has one of the JDK's messages for a certificate that no trusted CA has signed. */
    static boolean isUnknownCa(String why) {
        return why.contains("unable to find valid certification path")
                || why.contains("Path does not chain with any of the trust anchors")
                || why.contains("signature check failed");
    }

    /** What the transport hides behind a status, or else the status. */
    static String describe(Status status) {
        Throwable cause = status.getCause();
        if (cause == null) {
            String said = Objects.requireNonNullElse(
                    status.getDescription(), status.getCode().name());
            return said.startsWith("HTTP status code")
                    ? "the server does not speak gRPC; use the node's gRPC port, not its HTTP port"
                    : said;
        }
        StringBuilder text = new StringBuilder();
        for (; cause != null; cause = cause.getCause()) {
            String message = cause.getMessage();
            // A wrapper without words of its own has the class and the message of its cause.
            if (message != null && !message.equals(String.valueOf(cause.getCause())) && text.indexOf(message) < 0) {
                text.append(text.isEmpty() ? "" : ": ").append(message);
            }
        }
        if (text.indexOf("First received frame was not SETTINGS") >= 0) {
            return "the server does not speak gRPC in plaintext: it requires TLS, or this is a node's HTTP port";
        }
        return text.isEmpty() ? String.valueOf(status.getCause()) : text.toString();
    }
}
