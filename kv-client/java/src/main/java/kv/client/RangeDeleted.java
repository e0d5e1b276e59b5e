package kv.client;

/**
 * The result of a range deletion.
 *
 * @param deleted the number of keys that were deleted, or counted in a dry run
 * @param atomic whether the whole deletion was one transaction; false if the range exceeded 4,095 keys, 1 MiB of keys
 *     or 64 shards, or if concurrent writes kept changing it
 * @param version the version of the last commit, or 0 if nothing was committed
 */
public record RangeDeleted(long deleted, boolean atomic, long version) {}
