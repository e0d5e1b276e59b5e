package kv.client;

/**
 * The result of a delete.
 *
 * @param existed whether there was a key to delete
 */
public record Deleted(long version, boolean existed) {
    /** An alias of {@link #existed}, under the name that all clients share. */
    public boolean deleted() {
        return existed;
    }
}
