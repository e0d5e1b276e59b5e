package kv.client;

import com.google.protobuf.ByteString;

/** The keys in {@code [start, end)}. An empty end means no upper bound. */
record KeyRange(Bytes start, Bytes end) {
    static KeyRange of(ByteString start, ByteString end) {
        return new KeyRange(new Bytes(start), new Bytes(end));
    }

    /** All keys that begin so. */
    static KeyRange ofPrefix(Bytes prefix) {
        byte[] end = prefix.toArray();
        int length = end.length;
        while (length > 0 && end[length - 1] == -1) {
            length--;
        }
        if (length > 0) {
            end[length - 1]++;
        }
        return of(prefix.wire, ByteString.copyFrom(end, 0, length));
    }

    boolean isEmpty() {
        return !endsAfter(start);
    }

    boolean endsAfter(Bytes key) {
        return end.isEmpty() || key.isBefore(end);
    }

    boolean contains(Bytes key) {
        return !key.isBefore(start) && endsAfter(key);
    }

    boolean overlaps(KeyRange other) {
        return endsAfter(other.start) && other.endsAfter(start);
    }

    /** Whether they overlap or one begins where the other ends. */
    boolean touches(KeyRange other) {
        return overlaps(other)
                || (!end.isEmpty() && end.equals(other.start))
                || (!start.isEmpty() && start.equals(other.end));
    }

    /** The least range that holds both. */
    KeyRange span(KeyRange other) {
        boolean isLonger = end.isEmpty() || !other.endsAfter(end);
        return new KeyRange(start.isBefore(other.start) ? start : other.start, isLonger ? end : other.end);
    }
}
