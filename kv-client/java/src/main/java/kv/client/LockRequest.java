package kv.client;

import static java.util.Objects.requireNonNull;

import java.time.Duration;

/**
 * Which lock to claim, and how.
 *
 * @param owner who claims it, for people who look
 * @param ttl for how long the lock stays with a holder of which nothing is heard; a second at least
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

    /** Exclusive, in the name of this process, for 10 s. */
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
