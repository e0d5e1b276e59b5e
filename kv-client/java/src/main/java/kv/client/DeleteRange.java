package kv.client;

import kv.v1.Kv;

/** The immutable bounds and options of a range deletion. */
public final class DeleteRange {
    /** Without header and cursor. */
    final Kv.DeleteRangeRequest wire;

    private DeleteRange(Kv.DeleteRangeRequest.Builder wire) {
        if (!wire.getAll()
                && wire.getPrefix().isEmpty()
                && wire.getStart().isEmpty()
                && wire.getEnd().isEmpty()) {
            throw KvException.invalid(
                    "all", "the prefix or both bounds are empty: use DeleteRange.all() to delete every key");
        }
        this.wire = wire.build();
    }

    /** All keys of the keyspace. */
    public static DeleteRange all() {
        return new DeleteRange(Kv.DeleteRangeRequest.newBuilder().setAll(true));
    }

    /** All keys with this prefix, which must not be empty. */
    public static DeleteRange prefix(Bytes prefix) {
        return new DeleteRange(Kv.DeleteRangeRequest.newBuilder().setPrefix(prefix.wire));
    }

    public static DeleteRange prefix(String prefix) {
        return prefix(Bytes.of(prefix));
    }

    /** The keys in {@code [start, end)}. One bound may be empty, which leaves that side open. */
    public static DeleteRange range(Bytes start, Bytes end) {
        return new DeleteRange(
                Kv.DeleteRangeRequest.newBuilder().setStart(start.wire).setEnd(end.wire));
    }

    public static DeleteRange range(String start, String end) {
        return range(Bytes.of(start), Bytes.of(end));
    }

    /** Counts the keys instead of deleting them. */
    public DeleteRange dryRun() {
        return new DeleteRange(wire.toBuilder().setDryRun(true));
    }
}
