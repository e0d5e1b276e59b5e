package kv.client;

import io.grpc.Status;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.TimeUnit;
import org.jspecify.annotations.Nullable;

/**
 * Decides when a watch stops trying to reconnect. Does no I/O.
 *
 * <p>A watch survives any outage, and ends only on evidence that its cluster or keyspace is gone. One such response is
 * not enough, because another cluster may have taken over an address, or a node may lag. A certificate from an unknown
 * CA is weaker evidence, because its server is not authenticated: it counts only while no node responds, and never ends
 * the search immediately.
 */
final class WatchEvidence {
    /** How long silent nodes may take to contradict the evidence. */
    private static final long GIVE_UP_AFTER = TimeUnit.SECONDS.toNanos(10);

    private @Nullable Miss evidence;
    private long since;

    /**
     * Takes each node's answer, empty for a silent node, and the failure of a silent node whose certificate is from an unknown
     * CA. Returns the failure that ends the watch, if any.
     */
    Optional<Miss> afterRound(List<Optional<Refusal>> answers, @Nullable Silence untrusted, long now) {
        List<Refusal> heard = answers.stream().flatMap(Optional::stream).toList();
        if (heard.isEmpty()) {
            if (untrusted != null) {
                return recordEvidence(untrusted, now);
            }
            // A certificate counts only while its verification keeps failing.
            if (evidence instanceof Silence) {
                evidence = null;
            }
            return Optional.empty();
        }
        Refusal last = heard.getLast();
        if (heard.size() == answers.size() && heard.stream().allMatch(answer -> isGone(answer) || isBehind(answer))) {
            return Optional.of(last);
        }
        if (!heard.stream().allMatch(WatchEvidence::isGone)) {
            evidence = null;
            return Optional.empty();
        }
        return recordEvidence(last, now);
    }

    /** Returns the evidence once it has lasted long enough. Answers and certificates do not add up their times. */
    private Optional<Miss> recordEvidence(Miss last, long now) {
        if (evidence == null || (evidence instanceof Silence) != (last instanceof Silence)) {
            since = now;
        }
        evidence = last;
        return now - since >= GIVE_UP_AFTER ? Optional.of(last) : Optional.empty();
    }

    /** The uncontradicted evidence, which a caller receives in place of a timeout. */
    Optional<Miss> latest() {
        return Optional.ofNullable(evidence);
    }

    /** Other nodes may know better: one of an earlier version knows no watches, one that just started not the keyspace. */
    static boolean isBehind(Refusal refusal) {
        return refusal.code == Status.Code.UNIMPLEMENTED || refusal.is("KEYSPACE_NOT_FOUND");
    }

    private static boolean isGone(Refusal refusal) {
        return refusal.is("CLUSTER_MISMATCH") || refusal.is("KEYSPACE_NOT_FOUND");
    }
}
