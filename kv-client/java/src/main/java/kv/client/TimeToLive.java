package kv.client;

import java.time.Duration;
import java.util.Optional;

/**
 * For how long a key still exists.
 *
 * @param left empty if the key does not exist, or nothing ends it by itself
 */
public record TimeToLive(boolean exists, Optional<Duration> left) {}
