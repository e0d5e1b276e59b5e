package kv.client;

import java.util.List;

/**
 * The changes that one request made to the watched keys in one shard.
 *
 * @param position the position from which a watch resumes after this commit
 */
public record Commit(List<Event> events, Position position) {}
