package kv.client;

import static java.util.Objects.requireNonNull;

import java.time.Duration;

/**
 * The name and options of a lock to acquire.
 *
 * @param owner a human-readable label for the holder
 * @param ttl how long a holder keeps the lock after its last renewal; at least one second
 */
public record LockRequest(String name, LockMode mode, String owner, Duration ttl) {
    public LockRequest {
        if (requireNonNull(name, "name").isEmpty()) {
            throw KvException.invalid("name", "is empty");
        }
        requireNonNull(mode, "mode");
        requireNonNull(owner, "owner");
        ttl = Kept.ttl(ttl);
    }

    /** Returns a request for an exclusive lock, with this process as the owner and a TTL of 10 s. */
    public static LockRequest named(String name) {
        return new LockRequest(name, LockMode.EXCLUSIVE, Kept.OWNER, Duration.ofSeconds(10));
    }

    public LockRequest mode(LockMode other) {
        return new LockRequest(name, other, owner, ttl);
    }

    public LockRequest owner(String other) {
        return new LockRequest(name, mode, other, ttl);
    }

    public LockRequest ttl(Duration other) {
        return new LockRequest(name, mode, owner, other);
    }
}
