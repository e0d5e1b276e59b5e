package kv.client;

/** An attempt that received no response, because of a connection failure or a timeout. */
final class Silence extends Miss {
    private static final long serialVersionUID = 1;

    enum Kind {
        CIRCUIT_OPEN,
        UNREACHABLE,
        LOST,
        TIMED_OUT,
        CLOSED
    }

    final Kind kind;

    /** {@code sent} is whether the request may have reached the node. */
    Silence(Kind kind, String why, boolean sent) {
        super(why, sent ? Outcome.UNKNOWN : Outcome.NOT_APPLIED);
        this.kind = kind;
    }

    static Silence unreachable(String why) {
        return new Silence(Kind.UNREACHABLE, why, false);
    }

    static Silence lost(String why, boolean sent) {
        return new Silence(Kind.LOST, "the connection was lost: " + why, sent);
    }

    static Silence timedOut(boolean sent) {
        return new Silence(Kind.TIMED_OUT, "no response in time", sent);
    }

    @Override
    String reason() {
        return kind == Kind.CLOSED ? "CLOSED" : "UNREACHABLE";
    }
}
