package kv.client;

/** A counter's value and version after an increment. */
public record Incremented(long value, long version) {}
