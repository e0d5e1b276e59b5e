package kv.client;

import static java.util.Objects.requireNonNull;

import kv.v1.Kv;

/** Which keys to watch, and what to tell of them; it never changes. */
public final class Watch {
    /** Without header and position. */
    final Kv.StartWatch wire;

    final Position after;

    private Watch(Kv.StartWatch.Builder wire, Position after) {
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

    /** The keys that begin so. */
    public static Watch prefix(Bytes prefix) {
        return new Watch(Kv.StartWatch.newBuilder().setPrefix(prefix.wire), Position.NONE);
    }

    public static Watch prefix(String prefix) {
        return prefix(Bytes.of(prefix));
    }

    /** The keys from {@code start} on and before {@code end}; an empty one is no bound. */
    public static Watch range(Bytes start, Bytes end) {
        return new Watch(
                Kv.StartWatch.newBuilder()
                        .setRange(Kv.UserRange.newBuilder().setStart(start.wire).setEnd(end.wire)),
                Position.NONE);
    }

    public static Watch range(String start, String end) {
        return range(Bytes.of(start), Bytes.of(end));
    }

    /** Leaves the values out. */
    public Watch keysOnly() {
        return new Watch(wire.toBuilder().setKeysOnly(true), after);
    }

    /** Tells what each key held before as well. Of keyspaces that keep old versions. */
    public Watch previous() {
        return new Watch(wire.toBuilder().setPrevious(true), after);
    }

    /** Goes on where an earlier watch of the same keys had come to. */
    public Watch after(Position position) {
        return new Watch(wire.toBuilder(), requireNonNull(position, "position"));
    }
}
