package kv.client;

import java.util.Optional;
import kv.v1.Kv;

/**
 * A change to one key.
 *
 * @param value the new value, or empty if the key was deleted or has expired
 * @param previous the previous entry, if the watch requested it and the key existed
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
