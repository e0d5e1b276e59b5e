package kv.client;

import java.util.List;

/**
 * What one request changed, as far as the watch is of it and one shard holds it.
 *
 * @param position after which another watch goes on with the next commit
 */
public record Commit(List<Event> events, Position position) {}
