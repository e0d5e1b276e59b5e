package kv.client;

import java.util.stream.Stream;
import kv.v1.Kv;

/**
 * The immutable range and options of a scan. A range keyspace returns keys in order. A hash keyspace orders them by
 * slot, and by key within a slot. Each page is a separate request, so read at a snapshot for a consistent view.
 */
public final class Scan {
    private static final int PAGE_SIZE = 1000;
    private static final int PAGE_SIZE_MAX = 10_000;
    private static final int DEFAULT_PAGE_LIMIT = 100;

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

    /** All keys with this prefix. */
    public static Scan prefix(Bytes prefix) {
        return new Scan(all().wire.toBuilder().setPrefix(prefix.wire), Long.MAX_VALUE);
    }

    public static Scan prefix(String prefix) {
        return prefix(Bytes.of(prefix));
    }

    /** The keys in {@code [start, end)}. An empty bound leaves that side open. */
    public static Scan range(Bytes start, Bytes end) {
        return new Scan(all().wire.toBuilder().setStart(start.wire).setEnd(end.wire), Long.MAX_VALUE);
    }

    public static Scan range(String start, String end) {
        return range(Bytes.of(start), Bytes.of(end));
    }

    /**
     * Keeps only the keys that match a glob pattern with {@code *}, {@code ?}, {@code [a-z]}, {@code [^a]} and backslash
     * escapes. Not available in transactions.
     */
    public Scan matching(Bytes pattern) {
        return new Scan(wire.toBuilder().setPattern(pattern.wire), limit);
    }

    public Scan matching(String pattern) {
        return matching(Bytes.of(pattern));
    }

    /** Sets the maximum total number of entries, or the size of a {@link ScanPage}. */
    public Scan limit(long entries) {
        if (entries < 0) {
            throw KvException.invalid("limit", "must not be negative, is " + entries);
        }
        return new Scan(wire.toBuilder(), entries);
    }

    /** Sets the maximum number of entries per page. The default is 1,000. */
    public Scan pageSize(int entries) {
        if (entries < 1 || entries > PAGE_SIZE_MAX) {
            throw KvException.invalid("page_size", "must be between 1 and " + PAGE_SIZE_MAX + ", is " + entries);
        }
        return new Scan(wire.toBuilder().setPageSize(entries), limit);
    }

    /** Omits values. */
    public Scan keysOnly() {
        return new Scan(wire.toBuilder().setKeysOnly(true), limit);
    }

    /** Returns keys in descending order. Requires a range keyspace. */
    public Scan reverse() {
        return new Scan(wire.toBuilder().setReverse(true), limit);
    }

    /**
     * Omits the internal rows of leases, locks, consumer groups and replication. Fails with the reason {@code REFUSED}
     * if a node is too old for this option. Not available in transactions.
     */
    public Scan userKeysOnly() {
        return new Scan(wire.toBuilder().setUserKeysOnly(true), limit);
    }

    /** Returns the size of a {@link ScanPage}. */
    int pageLimit() {
        if (limit == Long.MAX_VALUE) {
            return DEFAULT_PAGE_LIMIT;
        }
        if (limit < 1 || limit > PAGE_SIZE_MAX) {
            throw KvException.invalid("limit", "must be between 1 and " + PAGE_SIZE_MAX + " for a page, is " + limit);
        }
        return (int) limit;
    }

    /** Returns the rows of a response. Older nodes ignore options, so it applies the pattern and checks the others. */
    Stream<Kv.KeyValue> rowsOf(Kv.ScanResponse page) {
        if (wire.getReverse() && !page.getReverse()) {
            throw KvException.unsupported("reverse scans");
        }
        if (wire.getUserKeysOnly() && !page.getUserKeysOnly()) {
            throw KvException.refused("the node cannot omit internal rows: upgrade all nodes");
        }
        Stream<Kv.KeyValue> rows = page.getEntriesList().stream();
        if (wire.getPattern().isEmpty()) {
            return rows;
        }
        Glob glob = new Glob(wire.getPattern());
        return rows.filter(row -> glob.matches(row.getKey()));
    }

    /** Returns the scan that a count of these keys sends. */
    Scan counting() {
        return new Scan(wire.toBuilder().clearReverse().setKeysOnly(true).setCountOnly(true), limit);
    }

    /** Users' keys. */
    KeyRange keys() {
        return wire.getPrefix().isEmpty()
                ? KeyRange.of(wire.getStart(), wire.getEnd())
                : KeyRange.ofPrefix(new Bytes(wire.getPrefix()));
    }
}
