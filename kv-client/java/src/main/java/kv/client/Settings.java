package kv.client;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.Executor;
import org.jspecify.annotations.Nullable;

/** What a {@link ClientBuilder} was told, checked. */
record Settings(
        List<String> endpoints,
        Duration attemptTimeout,
        Duration connectTimeout,
        String clusterId,
        @Nullable Tls tls,
        @Nullable Credentials credentials,
        @Nullable Executor executor) {}
