package kv.client;

import java.time.Duration;
import java.time.InstantSource;
import java.util.List;
import java.util.concurrent.Executor;
import org.jspecify.annotations.Nullable;

/** The validated options of a {@link ClientBuilder}. */
record Settings(
        List<String> endpoints,
        Duration attemptTimeout,
        Duration connectTimeout,
        boolean compression,
        String clusterId,
        @Nullable Tls tls,
        @Nullable Credentials credentials,
        @Nullable Executor executor,
        Listeners listeners,
        InstantSource wallClock) {}
