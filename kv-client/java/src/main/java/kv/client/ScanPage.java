package kv.client;

import java.util.List;
import java.util.Optional;

/**
 * One page of a list, which another request or process can continue. Unlike a {@link Page}, it is full unless it is the
 * last.
 *
 * @param cursor continues the same scan in a client of any language, and is safe in a URL; empty after the last page,
 *     which may have no entries
 */
public record ScanPage(List<Entry> entries, Optional<String> cursor) {
    public ScanPage {
        entries = List.copyOf(entries);
    }
}
