package kv.client;

import static java.util.Objects.requireNonNull;

import java.time.Duration;
import java.util.Optional;

/**
 * The name of a consumer group to join, and the options of the group and the member.
 *
 * @param prefix the keys to consume; joining fails if the group exists with another prefix. Without one, an existing
 *     group keeps its prefix, and a new group consumes all keys
 * @param partitions the number of partitions of a new group, which bounds its active members: 1 to 256
 * @param after starts a new or reset group after the position of a watch of the same keys, instead of now
 * @param owner the member's display name
 * @param ttl the time after which an unresponsive member loses its partitions; at least one second
 * @param deliverySize the target number of changes per delivery; a commit is never divided
 */
public record ConsumerRequest(
        String name,
        Optional<Bytes> prefix,
        int partitions,
        Optional<Position> after,
        String owner,
        Duration ttl,
        int deliverySize) {
    private static final int PARTITIONS_MAX = 256;

    public ConsumerRequest {
        if (!requireNonNull(name, "name").matches("[^{}]+")) {
            throw KvException.invalid("name", "a consumer's name must not be empty or contain braces");
        }
        if (partitions < 1 || partitions > PARTITIONS_MAX) {
            throw KvException.invalid("partitions", "must be between 1 and " + PARTITIONS_MAX + ", is " + partitions);
        }
        if (deliverySize < 1) {
            throw KvException.invalid("delivery_size", "must be positive, is " + deliverySize);
        }
        requireNonNull(prefix, "prefix");
        requireNonNull(after, "after");
        requireNonNull(owner, "owner");
        ttl = Kept.ttl(ttl);
    }

    /** Returns a request with 8 partitions, this process as the owner, a TTL of 10 s, and deliveries of 100 changes. */
    public static ConsumerRequest named(String name) {
        return new ConsumerRequest(
                name, Optional.empty(), 8, Optional.empty(), Kept.OWNER, Duration.ofSeconds(10), 100);
    }

    public ConsumerRequest prefix(Bytes other) {
        return new ConsumerRequest(name, Optional.of(other), partitions, after, owner, ttl, deliverySize);
    }

    public ConsumerRequest prefix(String other) {
        return prefix(Bytes.of(other));
    }

    public ConsumerRequest partitions(int other) {
        return new ConsumerRequest(name, prefix, other, after, owner, ttl, deliverySize);
    }

    public ConsumerRequest after(Position other) {
        return new ConsumerRequest(name, prefix, partitions, Optional.of(other), owner, ttl, deliverySize);
    }

    public ConsumerRequest owner(String other) {
        return new ConsumerRequest(name, prefix, partitions, after, other, ttl, deliverySize);
    }

    public ConsumerRequest ttl(Duration other) {
        return new ConsumerRequest(name, prefix, partitions, after, owner, other, deliverySize);
    }

    public ConsumerRequest deliverySize(int other) {
        return new ConsumerRequest(name, prefix, partitions, after, owner, ttl, other);
    }

    LockRequest lock(LockMode mode) {
        return new LockRequest("consumer " + name, mode, owner, ttl);
    }
}
