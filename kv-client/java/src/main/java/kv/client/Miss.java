package kv.client;

/** The failure of one attempt: a node's error or a transport failure. Callers see a {@link KvException} instead. */
abstract sealed class Miss extends RuntimeException permits Refusal, Silence {
    private static final long serialVersionUID = 1;

    final Outcome outcome;

    Miss(String message, Outcome outcome) {
        super(message, null, false, false);
        this.outcome = outcome;
    }

    abstract String reason();

    final boolean is(String reason) {
        return reason().equals(reason);
    }

    final String why() {
        return String.valueOf(getMessage());
    }

    /** For the caller, with what became of the write over all attempts. */
    final KvException told(Outcome overall) {
        return KvException.of(reason(), overall, why());
    }
}
