package kv.client;

/**
 * The result of a delete.
 *
 * @param existed whether there was a key to delete
 */
public record Deleted(long version, boolean existed) {}
