package kv.client;

import java.time.Duration;
import java.util.Optional;

/**
 * A key's remaining TTL.
 *
 * @param left empty if the key does not exist or has no TTL
 */
public record TimeToLive(boolean exists, Optional<Duration> left) {}
