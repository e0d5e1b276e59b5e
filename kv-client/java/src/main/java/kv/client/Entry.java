package kv.client;

import java.util.Optional;
import kv.v1.Kv;

/**
 * A key with its value.
 *
 * @param version the commit timestamp of the last write, which increases with each write
 */
public record Entry(Bytes key, Bytes value, long version) {
    /** The value, read as UTF-8. */
    public String text() {
        return value.text();
    }

    static Entry of(Kv.KeyValue entry) {
        return new Entry(new Bytes(entry.getKey()), new Bytes(entry.getValue()), entry.getCommitTimestamp());
    }

    static Optional<Entry> of(boolean exists, Kv.KeyValue entry) {
        return exists ? Optional.of(of(entry)) : Optional.empty();
    }
}
