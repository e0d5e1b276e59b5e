package kv.client;

import com.google.protobuf.ByteString;
import java.time.Duration;
import java.util.List;
import java.util.function.LongSupplier;
import kv.v1.Kv;

/**
 * The number of unanswered calls from which an overloaded node wants no further writes on a stream. The clock is read
 * only while there is a window. Confined to the client's event loop.
 */
final class WriteWindow {
    /** How long a window applies, unless another response renews it. */
    static final Duration LIFETIME = Duration.ofSeconds(10);

    /** The delay before a write that did not fit into the window is tried again. */
    private static final Duration RETRY = Duration.ofMillis(50);

    /** The key prefixes of leases, and of the claims of locks and consumer groups. */
    private static final List<ByteString> LEASED_PREFIXES = List.of(
            ByteString.copyFromUtf8("lease:"),
            ByteString.copyFromUtf8("lock:{"),
            ByteString.copyFromUtf8(ConsumerGroup.KEY_PREFIX));

    private final LongSupplier nanoTime;

    /** 0 is no limit. */
    private long callsMax;

    private long end;

    WriteWindow(LongSupplier nanoTime) {
        this.nanoTime = nanoTime;
    }

    /**
     * Whether a write renews or releases a lease or a lock, which the window never holds back. A renewal that competed
     * with the client's other writes could let its lease expire, and a late release blocks other clients.
     */
    static boolean isExempt(Kv.PipelineCall call) {
        if (call.getBatchWrite().getOperationsCount() == 1) {
            return call.getBatchWrite().getOperations(0).getExpire().getExpiry().hasLeaseMs();
        }
        return call.hasDelete()
                && LEASED_PREFIXES.stream().anyMatch(call.getDelete().getKey()::startsWith);
    }

    /** Sets or lifts the window. A receipt, which has no replies, leaves it unchanged. */
    void update(Kv.PipelineResponse response) {
        if (response.getRepliesCount() > 0) {
            callsMax = Integer.toUnsignedLong(response.getCallsMax());
            if (callsMax > 0) {
                end = nanoTime.getAsLong() + LIFETIME.toNanos();
            }
        }
    }

    /** Throws OVERLOADED if a write must not start while this many calls are unanswered. */
    void admit(int unanswered) {
        if (callsMax > 0 && unanswered >= callsMax && nanoTime.getAsLong() - end < 0) {
            throw Refusal.foreseen(
                    "OVERLOADED", "the window of requests that the node allows is full: retry later", RETRY);
        }
    }
}
