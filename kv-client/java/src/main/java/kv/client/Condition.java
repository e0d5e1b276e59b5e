package kv.client;

import static java.util.Objects.requireNonNull;

import kv.v1.Kv;

/** A precondition of a write. */
public final class Condition {
    final Kv.Condition wire;

    private Condition(Kv.Condition.Builder wire) {
        this.wire = wire.build();
    }

    private static Kv.Condition.Builder on(Bytes key) {
        return Kv.Condition.newBuilder().setKey(requireNonNull(key, "key").wire);
    }

    /** The key does not exist. */
    public static Condition absent(Bytes key) {
        return new Condition(on(key).setExists(false));
    }

    public static Condition absent(String key) {
        return absent(Bytes.of(key));
    }

    /** The key exists. */
    public static Condition exists(Bytes key) {
        return new Condition(on(key).setExists(true));
    }

    public static Condition exists(String key) {
        return exists(Bytes.of(key));
    }

    /** The key holds exactly this value. */
    public static Condition value(Bytes key, Bytes value) {
        return new Condition(on(key).setValue(requireNonNull(value, "value").wire));
    }

    public static Condition value(String key, String value) {
        return value(Bytes.of(key), Bytes.of(value));
    }

    /** The key was last written at this version. */
    public static Condition version(Bytes key, long version) {
        return new Condition(on(key).setCommitTimestamp(version));
    }

    public static Condition version(String key, long version) {
        return version(Bytes.of(key), version);
    }

    /** The range has no keys but those that other conditions name. */
    static Condition noOthers(KeyRange range) {
        return new Condition(on(range.start()).setNoOthersBefore(range.end().wire));
    }
}
