package kv.client;

import kv.v1.Kv;

/**
 * Which keys to read, and how; it never changes. A range keyspace gives them in order, a hash keyspace by slot and in order
 * within one. Pages are read one after another, so only a snapshot gives one moment.
 */
public final class Scan {
    private static final int PAGE_SIZE = 1000;
    private static final int PAGE_SIZE_MAX = 10_000;

    /** Without header, cursor and read mode. */
    final Kv.ScanRequest wire;

    final long limit;

    private Scan(Kv.ScanRequest.Builder wire, long limit) {
        this.wire = wire.build();
        this.limit = limit;
    }

    /** All keys of the keyspace. */
    public static Scan all() {
        return new Scan(Kv.ScanRequest.newBuilder().setPageSize(PAGE_SIZE), Long.MAX_VALUE);
    }

    /** The keys that begin so. */
    public static Scan prefix(Bytes prefix) {
        return new Scan(all().wire.toBuilder().setPrefix(prefix.wire), Long.MAX_VALUE);
    }

    public static Scan prefix(String prefix) {
        return prefix(Bytes.of(prefix));
    }

    /** The keys from {@code start} on and before {@code end}; an empty one is no bound. */
    public static Scan range(Bytes start, Bytes end) {
        return new Scan(all().wire.toBuilder().setStart(start.wire).setEnd(end.wire), Long.MAX_VALUE);
    }

    public static Scan range(String start, String end) {
        return range(Bytes.of(start), Bytes.of(end));
    }

    /** Most entries in all. */
    public Scan limit(long entries) {
        if (entries < 0) {
            throw KvException.invalid("limit", "must not be negative, is " + entries);
        }
        return new Scan(wire.toBuilder(), entries);
    }

    /** Most entries of one page; 1,000 unless set. */
    public Scan pageSize(int entries) {
        if (entries < 1 || entries > PAGE_SIZE_MAX) {
            throw KvException.invalid("page_size", "must be between 1 and " + PAGE_SIZE_MAX + ", is " + entries);
        }
        return new Scan(wire.toBuilder().setPageSize(entries), limit);
    }

    /** Leaves the values out. */
    public Scan keysOnly() {
        return new Scan(wire.toBuilder().setKeysOnly(true), limit);
    }

    /** Users' keys. */
    KeyRange keys() {
        return wire.getPrefix().isEmpty()
                ? KeyRange.of(wire.getStart(), wire.getEnd())
                : KeyRange.ofPrefix(new Bytes(wire.getPrefix()));
    }
}
