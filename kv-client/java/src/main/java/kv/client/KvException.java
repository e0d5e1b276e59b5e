package kv.client;

import kv.v1.Kv;

/** The final error of a call, after any retries. Common errors have subclasses; all have a {@link #reason()}. */
public sealed class KvException extends RuntimeException {
    private static final long serialVersionUID = 1;

    private final String reason;
    private final Outcome outcome;
    private long deleted;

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
            case "KEYSPACE_NOT_FOUND" -> new KeyspaceNotFound(outcome, message);
            case "ALREADY_EXISTS" -> new AlreadyExists(outcome, message);
            case "POSITION_COLLECTED" -> new PositionCollected(outcome, message);
            default -> new KvException(reason, outcome, message);
        };
    }

    static KvException invalid(String field, String why) {
        return new InvalidRequest(Outcome.NOT_APPLIED, "invalid request: " + field + ": " + why);
    }

    static KvException refused(String why) {
        return of("REFUSED", Outcome.NOT_APPLIED, why);
    }

    static KvException outOfBounds(Kv.BoundViolation violation, Kv.AddOperation add) {
        long current = violation.getCurrent();
        boolean isLow = current + add.getDelta() < add.getMin();
        String bound = isLow ? "minimum is " + add.getMin() : "maximum is " + add.getMax();
        String message = "cannot add %s to key \"%s\": it holds %s, and the %s"
                .formatted(add.getDelta(), new Bytes(violation.getKey()), current, bound);
        return new OutOfBounds(message, violation);
    }

    /** The error for an option that an older node has ignored. */
    static KvException unsupported(String feature) {
        return refused("the node does not support " + feature + ": upgrade the cluster to feature level 14");
    }

    static KvException closed() {
        return new Closed(Outcome.NOT_APPLIED, "the client is closed");
    }

    static KvException cancelled() {
        return new Interrupted(Outcome.NOT_APPLIED, "the caller stopped waiting");
    }

    /**
     * Returns a reason from docs/reference/grpc.md, or one of the client's own. Empty if the error came from a proxy or is
     * unknown to this version.
     */
    public String reason() {
        return reason;
    }

    /** Returns whether any attempt of the write may have been applied. */
    public Outcome outcome() {
        return outcome;
    }

    /** Returns the number of keys that a failed range deletion is known to have deleted, or 0 for other calls. */
    public long deleted() {
        return deleted;
    }

    KvException afterDeleting(long keys) {
        KvException partial =
                of(reason, Outcome.UNKNOWN, "the deletion stopped after " + keys + " keys: " + super.getMessage());
        partial.deleted = keys;
        return partial;
    }

    KvException with(Outcome other) {
        KvException copy = of(reason, other, String.valueOf(super.getMessage()));
        copy.deleted = deleted;
        return copy;
    }

    @Override
    public String getMessage() {
        return super.getMessage() + (outcome == Outcome.UNKNOWN ? " (the write may have been applied)" : "");
    }

    /** An argument is invalid. The message names the argument and its limit. */
    public static final class InvalidRequest extends KvException {
        private static final long serialVersionUID = 1;

        private InvalidRequest(Outcome outcome, String message) {
            super("INVALID_REQUEST", outcome, message);
        }
    }

    /** The deadline passed, or left too little time for another attempt. The message has each node's last error. */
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

    /** The client, or a leader observer, was closed before the call ended. */
    public static final class Closed extends KvException {
        private static final long serialVersionUID = 1;

        private Closed(Outcome outcome, String message) {
            super("CLOSED", outcome, message);
        }
    }

    /** The thread was interrupted. Its interrupt flag remains set. */
    public static final class Interrupted extends KvException {
        private static final long serialVersionUID = 1;

        private Interrupted(Outcome outcome, String message) {
            super("CANCELLED", outcome, message);
        }
    }

    /** Authentication failed, or the caller lacks a permission. */
    public static final class Denied extends KvException {
        private static final long serialVersionUID = 1;

        private Denied(String reason, Outcome outcome, String message) {
            super(reason, outcome, message);
        }
    }

    /** The changes after a watch's position have been compacted. Start a new watch, then read the keys. */
    public static final class PositionCollected extends KvException {
        private static final long serialVersionUID = 1;

        private PositionCollected(Outcome outcome, String message) {
            super("POSITION_COLLECTED", outcome, message);
        }
    }

    /** The sum of an add would have been outside its bounds, so the batch or transaction wrote nothing. */
    public static final class OutOfBounds extends KvException {
        private static final long serialVersionUID = 1;

        private final Kv.BoundViolation violation;

        private OutOfBounds(String message, Kv.BoundViolation violation) {
            super("OUT_OF_BOUNDS", Outcome.NOT_APPLIED, message);
            this.violation = violation;
        }

        /** Returns the key of the first such add. */
        public Bytes key() {
            return new Bytes(violation.getKey());
        }

        /** Returns the add's index among the writes of the batch, or among the adds of the transaction. */
        public int operation() {
            return violation.getOperation();
        }

        /** Returns the counter's value before this add. */
        public long current() {
            return violation.getCurrent();
        }

        /** Returns this error with an index that omits the batch's first writes. */
        OutOfBounds skipping(int writes) {
            return new OutOfBounds(
                    getMessage(),
                    violation.toBuilder().setOperation(operation() - writes).build());
        }

        /** The node's refusal covers all attempts, so the outcome stays. */
        @Override
        KvException with(Outcome other) {
            return new OutOfBounds(getMessage(), violation);
        }
    }

    /** A keyspace with this name exists already. */
    public static final class AlreadyExists extends KvException {
        private static final long serialVersionUID = 1;

        private AlreadyExists(Outcome outcome, String message) {
            super("ALREADY_EXISTS", outcome, message);
        }
    }

    /** The keyspace does not exist. Create it with {@link Keyspace#createKeyspace} or {@code kvctl keyspace create}. */
    public static final class KeyspaceNotFound extends KvException {
        private static final long serialVersionUID = 1;

        private KeyspaceNotFound(Outcome outcome, String message) {
            super("KEYSPACE_NOT_FOUND", outcome, message);
        }
    }
}
