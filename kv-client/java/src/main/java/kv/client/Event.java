package kv.client;

import java.util.Optional;
import kv.v1.Kv;

/**
 * What became of a key.
 *
 * @param value empty if it was deleted, or has expired
 * @param previous if the watch asked for it: what the key held before
 */
public record Event(Bytes key, Optional<Bytes> value, long version, Optional<Entry> previous) {
    static Event of(Kv.KeyChange change) {
        Entry entry = Entry.of(change.getEntry());
        return new Event(
                entry.key(),
                change.getDeleted() ? Optional.empty() : Optional.of(entry.value()),
                entry.version(),
                Entry.of(change.hasPrevious(), change.getPrevious()));
    }
}
