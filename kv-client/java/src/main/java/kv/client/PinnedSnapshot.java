package kv.client;

/**
 * A snapshot that can be released before it expires.
 *
 * @param at the timestamp for {@link ReadMode#snapshot}
 * @param pinId identifies the snapshot among those of its user
 */
public record PinnedSnapshot(long at, long pinId) {}
