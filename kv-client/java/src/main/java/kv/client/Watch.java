package kv.client;

import static java.util.Objects.requireNonNull;

import kv.v1.Kv;

/** The immutable key selection and options of a watch. */
public final class Watch {
    /** Without header and position. */
    final Kv.StartWatch wire;

    final Position after;

    private Watch(Kv.StartWatch.Builder wire, Position after) {
        if (wire.getAfterTimestamp() != 0 && !after.parts.isEmpty()) {
            throw KvException.invalid("after_version", "cannot be combined with after");
        }
        this.wire = wire.build();
        this.after = after;
    }

    /** All keys of the keyspace. */
    public static Watch all() {
        return new Watch(Kv.StartWatch.newBuilder(), Position.NONE);
    }

    public static Watch key(Bytes key) {
        return new Watch(Kv.StartWatch.newBuilder().setKey(key.wire), Position.NONE);
    }

    public static Watch key(String key) {
        return key(Bytes.of(key));
    }

    /** All keys with this prefix. */
    public static Watch prefix(Bytes prefix) {
        return new Watch(Kv.StartWatch.newBuilder().setPrefix(prefix.wire), Position.NONE);
    }

    public static Watch prefix(String prefix) {
        return prefix(Bytes.of(prefix));
    }

    /** The keys in {@code [start, end)}. An empty bound leaves that side open. */
    public static Watch range(Bytes start, Bytes end) {
        return new Watch(
                Kv.StartWatch.newBuilder()
                        .setRange(Kv.UserRange.newBuilder().setStart(start.wire).setEnd(end.wire)),
                Position.NONE);
    }

    public static Watch range(String start, String end) {
        return range(Bytes.of(start), Bytes.of(end));
    }

    /** Omits values. */
    public Watch keysOnly() {
        return new Watch(wire.toBuilder().setKeysOnly(true), after);
    }

    /** Includes each key's previous entry in events. Requires a keyspace with retention. */
    public Watch previous() {
        return new Watch(wire.toBuilder().setPrevious(true), after);
    }

    /** Resumes from the position of an earlier watch of the same keys. */
    public Watch after(Position position) {
        return new Watch(wire.toBuilder(), requireNonNull(position, "position"));
    }

    /**
     * Delivers exactly the changes that committed after a version or a snapshot's timestamp. A scan at a snapshot and a
     * watch after the same snapshot leave no gap and no duplicate.
     */
    public Watch afterVersion(long version) {
        if (version == 0) {
            throw KvException.invalid("after_version", "must be a version or a snapshot's timestamp, is 0");
        }
        return new Watch(wire.toBuilder().setAfterTimestamp(version), after);
    }

    /** Restricts the watch to an inclusive range of hash slots. */
    Watch slots(int first, int last) {
        return new Watch(
                wire.toBuilder()
                        .setSlots(Kv.SlotRange.newBuilder().setFirst(first).setLast(last)),
                after);
    }
}
