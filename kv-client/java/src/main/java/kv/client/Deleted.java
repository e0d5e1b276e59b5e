package kv.client;

/**
 * What a delete did.
 *
 * @param existed whether there was a key to delete
 */
public record Deleted(long version, boolean existed) {}
