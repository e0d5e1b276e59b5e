package kv.client;

import static java.util.Objects.requireNonNull;

import com.google.protobuf.Any;
import com.google.protobuf.InvalidProtocolBufferException;
import com.google.protobuf.Message;
import com.google.rpc.ErrorInfo;
import com.google.rpc.RetryInfo;
import io.grpc.Metadata;
import io.grpc.Status;
import io.grpc.protobuf.StatusProto;
import java.time.Duration;
import java.util.Optional;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/** An error returned by a node, decoded according to the table in kv-proto/src/errors.rs. */
final class Refusal extends Miss {
    private static final long serialVersionUID = 1;

    /** How releases before feature level 24 reject an add, which they decode as an empty operation. */
    private static final String UNKNOWN_OPERATION = "is neither put nor delete nor expire";

    private static final String ADDS_UNSUPPORTED =
            "the node does not support adds: upgrade all nodes, then run `kvctl upgrade finish`";

    /** Where sending the request again may help. */
    enum Again {
        NEVER,
        HERE,
        /** At the same node, as another write. */
        NEW_SEQUENCE,
        ELSEWHERE,
        REFRESH
    }

    private final String reason;
    final Status.Code code;
    final Again again;

    /** Least time until then; null if the node names none. */
    final @Nullable Duration retryAfter;

    final Kv.RouteHint hint;
    private final ErrorInfo info;

    private Refusal(Kv.Failure failure, ErrorInfo info, Again again, @Nullable Duration retryAfter, Kv.RouteHint hint) {
        super(failure.getMessage(), outcome(info));
        this.reason = info.getReason();
        this.code = Status.fromCodeValue(failure.getCode()).getCode();
        this.again = again;
        this.retryAfter = retryAfter;
        this.hint = hint;
        this.info = info;
    }

    static Refusal of(Kv.Failure failure) {
        ErrorInfo info = detail(failure, ErrorInfo.class).orElse(ErrorInfo.getDefaultInstance());
        Again again = info.getDomain().equals("kv.v1") ? again(info.getReason()) : null;
        if (again == null) {
            return foreign(Status.fromCodeValue(failure.getCode()).getCode(), failure.getMessage());
        }
        if (info.getReason().equals("INVALID_REQUEST") && failure.getMessage().contains(UNKNOWN_OPERATION)) {
            Kv.Failure explained =
                    failure.toBuilder().setMessage(ADDS_UNSUPPORTED).build();
            ErrorInfo refused = info.toBuilder().setReason("REFUSED").build();
            return new Refusal(explained, refused, again, null, Kv.RouteHint.getDefaultInstance());
        }
        Duration retryAfter = detail(failure, RetryInfo.class)
                .map(RetryInfo::getRetryDelay)
                .map(delay -> Durations.bounded(Duration.ofSeconds(delay.getSeconds(), delay.getNanos())))
                .orElse(null);
        Kv.RouteHint hint = detail(failure, Kv.RouteHint.class).orElse(Kv.RouteHint.getDefaultInstance());
        return new Refusal(failure, info, again, retryAfter, hint);
    }

    /** Of a call that ended so. */
    static Refusal of(Status status, Metadata trailers) {
        try {
            com.google.rpc.Status rpc = StatusProto.fromStatusAndTrailers(status, trailers);
            return of(Kv.Failure.newBuilder()
                    .setCode(rpc.getCode())
                    .setMessage(rpc.getMessage())
                    .addAllDetails(rpc.getDetailsList())
                    .build());
        } catch (IllegalArgumentException damaged) {
            return foreign(status.getCode(), String.valueOf(status.getDescription()));
        }
    }

    /** Not of our contract: nothing is known of the outcome. */
    static Refusal foreign(Status.Code code, String message) {
        var failure = Kv.Failure.newBuilder().setCode(code.value()).setMessage(message + " (" + code + ")");
        Again again = code == Status.Code.UNAVAILABLE ? Again.ELSEWHERE : Again.NEVER;
        return new Refusal(
                failure.build(), ErrorInfo.getDefaultInstance(), again, null, Kv.RouteHint.getDefaultInstance());
    }

    /** An answer that the client foresees without asking. */
    static Refusal foreseen(String reason, String message) {
        return foreseen(reason, message, Duration.ofMillis(20));
    }

    /** A foreseen answer with its own retry delay, which applies only if the reason allows a retry. */
    static Refusal foreseen(String reason, String message, Duration delay) {
        Again again = requireNonNull(again(reason));
        Duration retryAfter = again == Again.NEVER ? null : delay;
        var failure =
                Kv.Failure.newBuilder().setCode(Status.Code.UNKNOWN.value()).setMessage(message);
        return new Refusal(
                failure.build(),
                ErrorInfo.newBuilder().setReason(reason).build(),
                again,
                retryAfter,
                Kv.RouteHint.getDefaultInstance());
    }

    private static @Nullable Again again(String reason) {
        return switch (reason) {
            case "LOCKED", "CLOCK_AHEAD", "OVERLOADED" -> Again.HERE;
            case "YIELDED" -> Again.NEW_SEQUENCE;
            case "DEADLINE_EXCEEDED",
                    "NOT_LEADER",
                    "NO_LEADER",
                    "OUTCOME_UNKNOWN",
                    "READ_ONLY",
                    "NOT_READY",
                    "INTERNAL" -> Again.ELSEWHERE;
            case "SHARD_NOT_FOUND", "STALE_ROUTE" -> Again.REFRESH;
            case "INVALID_REQUEST",
                    "DEADLINE_MISSING",
                    "KEYSPACE_NOT_FOUND",
                    "NOT_FOUND",
                    "ALREADY_EXISTS",
                    "CLUSTER_MISMATCH",
                    "CURSOR_MISMATCH",
                    "CROSS_SHARD",
                    "SESSION_STALE",
                    "SNAPSHOT_UNAVAILABLE",
                    "POSITION_COLLECTED",
                    "CONFLICT",
                    "REFUSED",
                    "KEYSPACE_CLOSED",
                    "UNAUTHENTICATED",
                    "PERMISSION_DENIED" -> Again.NEVER;
            default -> null;
        };
    }

    private static Outcome outcome(ErrorInfo info) {
        return switch (info.getReason()) {
            case "", "OUTCOME_UNKNOWN", "SESSION_STALE" -> Outcome.UNKNOWN;
            case "DEADLINE_EXCEEDED", "INTERNAL" ->
                info.getMetadataOrDefault("outcome", "").equals("NOT_APPLIED") ? Outcome.NOT_APPLIED : Outcome.UNKNOWN;
            default -> Outcome.NOT_APPLIED;
        };
    }

    private static <M extends Message> Optional<M> detail(Kv.Failure failure, Class<M> kind) {
        for (Any detail : failure.getDetailsList()) {
            if (detail.is(kind)) {
                try {
                    return Optional.of(detail.unpack(kind));
                } catch (InvalidProtocolBufferException damaged) {
                    return Optional.empty();
                }
            }
        }
        return Optional.empty();
    }

    @Override
    String reason() {
        return reason;
    }

    /** Whether sending the same request again may help. */
    boolean passes() {
        return again != Again.NEVER && again != Again.NEW_SEQUENCE;
    }

    /** One of its fields; empty if it has none of this name. */
    String field(String name) {
        return info.getMetadataOrDefault(name, "");
    }

    /** Of YIELDED: when the write was tried first. */
    long began() {
        try {
            return Long.parseUnsignedLong(field("began"));
        } catch (NumberFormatException missing) {
            return 0;
        }
    }
}
