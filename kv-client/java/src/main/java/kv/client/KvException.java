package kv.client;

/** Why a call failed for good. What programs commonly tell apart has a class of its own; the rest has its reason. */
public sealed class KvException extends RuntimeException {
    private static final long serialVersionUID = 1;

    private final String reason;
    private final Outcome outcome;

    private KvException(String reason, Outcome outcome, String message) {
        super(message);
        this.reason = reason;
        this.outcome = outcome;
    }

    static KvException of(String reason, Outcome outcome, String message) {
        return switch (reason) {
            case "INVALID_REQUEST" -> new InvalidRequest(outcome, message);
            case "DEADLINE_EXCEEDED" -> new DeadlineExceeded(outcome, message);
            case "UNREACHABLE" -> new Unreachable(outcome, message);
            case "CLOSED" -> new Closed(outcome, message);
            case "CANCELLED" -> new Interrupted(outcome, message);
            case "UNAUTHENTICATED", "PERMISSION_DENIED" -> new Denied(reason, outcome, message);
            case "POSITION_COLLECTED" -> new PositionCollected(outcome, message);
            default -> new KvException(reason, outcome, message);
        };
    }

    static KvException invalid(String field, String why) {
        return new InvalidRequest(Outcome.NOT_APPLIED, "invalid request: " + field + ": " + why);
    }

    static KvException closed() {
        return new Closed(Outcome.NOT_APPLIED, "the client is closed");
    }

    static KvException cancelled() {
        return new Interrupted(Outcome.NOT_APPLIED, "the caller stopped waiting");
    }

    /** As docs/clients.md lists them, or the client's own; empty if the answer came from a proxy or a later version. */
    public String reason() {
        return reason;
    }

    /** What became of the write, over all attempts. */
    public Outcome outcome() {
        return outcome;
    }

    KvException with(Outcome other) {
        return of(reason, other, String.valueOf(super.getMessage()));
    }

    @Override
    public String getMessage() {
        return super.getMessage() + (outcome == Outcome.UNKNOWN ? " (the write may be applied)" : "");
    }

    /** An argument is at fault; the message names it, and its limit. */
    public static final class InvalidRequest extends KvException {
        private static final long serialVersionUID = 1;

        private InvalidRequest(Outcome outcome, String message) {
            super("INVALID_REQUEST", outcome, message);
        }
    }

    /** The time was up, or too short for another attempt; the message has the last word of each node. */
    public static final class DeadlineExceeded extends KvException {
        private static final long serialVersionUID = 1;

        private DeadlineExceeded(Outcome outcome, String message) {
            super("DEADLINE_EXCEEDED", outcome, message);
        }
    }

    /** Connecting found no node, or a watch found only servers of an unknown CA. */
    public static final class Unreachable extends KvException {
        private static final long serialVersionUID = 1;

        private Unreachable(Outcome outcome, String message) {
            super("UNREACHABLE", outcome, message);
        }
    }

    /** The client was closed before the call ended. */
    public static final class Closed extends KvException {
        private static final long serialVersionUID = 1;

        private Closed(Outcome outcome, String message) {
            super("CLOSED", outcome, message);
        }
    }

    /** The thread was interrupted, and still is. */
    public static final class Interrupted extends KvException {
        private static final long serialVersionUID = 1;

        private Interrupted(Outcome outcome, String message) {
            super("CANCELLED", outcome, message);
        }
    }

    /** The cluster does not believe who the caller is, or does not let it do this. */
    public static final class Denied extends KvException {
        private static final long serialVersionUID = 1;

        private Denied(String reason, Outcome outcome, String message) {
            super(reason, outcome, message);
        }
    }

    /** Nobody knows any more what changed after a watch's position: start a new one, then read the keys. */
    public static final class PositionCollected extends KvException {
        private static final long serialVersionUID = 1;

        private PositionCollected(Outcome outcome, String message) {
            super("POSITION_COLLECTED", outcome, message);
        }
    }
}
