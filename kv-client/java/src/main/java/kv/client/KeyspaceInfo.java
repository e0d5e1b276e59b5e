package kv.client;

import java.time.Duration;
import kv.client.wire.Admin;

/** A keyspace with its current number of shards and its settings. */
public final class KeyspaceInfo {
    private final Admin.KeyspaceListing wire;

    KeyspaceInfo(Admin.KeyspaceListing wire) {
        this.wire = wire;
    }

    public String name() {
        return wire.getKeyspace().getName();
    }

    public KeyspaceKind kind() {
        boolean isRange = wire.getKeyspace().getKind() == Admin.KeyspaceKind.KEYSPACE_KIND_RANGE;
        return isRange ? KeyspaceKind.RANGE : KeyspaceKind.HASH;
    }

    public int shards() {
        return wire.getShards();
    }

    public int replicas() {
        return wire.getKeyspace().getReplicas();
    }

    /** Returns how long overwritten versions are kept. */
    public Duration retention() {
        return Duration.ofSeconds(wire.getKeyspace().getRetentionSeconds());
    }

    boolean isReady() {
        return wire.getKeyspace().getState() == Admin.KeyspaceState.KEYSPACE_STATE_READY;
    }

    boolean isDeleted() {
        return wire.getKeyspace().getState() == Admin.KeyspaceState.KEYSPACE_STATE_DELETING;
    }

    @Override
    public String toString() {
        return "KeyspaceInfo[name=%s, kind=%s, shards=%d, replicas=%d, retention=%s]"
                .formatted(name(), kind(), shards(), replicas(), retention());
    }
}
