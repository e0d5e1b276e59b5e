package kv.client;

/** How a keyspace places its keys. */
public enum KeyspaceKind {
    /** Spreads keys evenly over the shards. */
    HASH,
    /** Keeps keys in order. */
    RANGE
}
