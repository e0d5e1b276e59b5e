package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import kv.access.v1.Access;
import org.jspecify.annotations.Nullable;

/**
 * Supplies a connection's bearer credential: an API key, or a token from a password login. Confined to the client's
 * event loop.
 */
final class Login {
    /** What is left of a token when new connections ask for the next one. */
    private static final Duration LEFT = Duration.ofMinutes(5);

    /** What was given more lately is not made better by another login. */
    private static final Duration FRESH = Duration.ofSeconds(1);

    /** A password takes a node tens of milliseconds, and others may wait there. */
    private static final Duration TIMEOUT = Duration.ofSeconds(5);

    private static final Metadata.Key<String> AUTHORIZATION =
            Metadata.Key.of("authorization", Metadata.ASCII_STRING_MARSHALLER);

    /** No record, whose text would show it. */
    static final class Token {
        static final Token NONE = new Token("", 0);

        final String text;
        private final long expiresMs;
        private final long given = System.nanoTime();

        private Token(String text, long expiresMs) {
            this.text = text;
            this.expiresMs = expiresMs;
        }

        Metadata headers() {
            Metadata headers = new Metadata();
            if (!text.isEmpty()) {
                headers.put(AUTHORIZATION, "Bearer " + text);
            }
            return headers;
        }

        private boolean isYoungerThan(Duration age) {
            return System.nanoTime() - given < age.toNanos();
        }

        /** This machine's clock may be wrong: a new one is taken as it is. */
        private boolean isOfUse() {
            return isYoungerThan(LEFT) || System.currentTimeMillis() + LEFT.toMillis() < expiresMs;
        }
    }

    /** Null unless tokens come from a file or a provider. */
    final @Nullable TokenSource source;

    private final @Nullable Credentials credentials;
    private @Nullable Token last;

    Login(Loop loop, @Nullable Credentials credentials) {
        this.source = credentials == null || credentials.loader == null
                ? null
                : new TokenSource(loop, credentials.loader, TokenSource.MAX_AGE, TokenSource.LOAD_TIMEOUT);
        this.credentials = credentials;
    }

    /** Logs in over this channel if that is needed. */
    CompletableFuture<Token> token(ManagedChannel channel) {
        if (credentials == null) {
            return completedFuture(Token.NONE);
        }
        if (credentials.user == null) {
            return completedFuture(new Token(source == null ? credentials.secret : source.current(), 0));
        }
        if (last != null && last.isOfUse()) {
            return completedFuture(last);
        }
        var request = Access.LoginRequest.newBuilder()
                .setUser(credentials.user)
                .setPassword(credentials.secret)
                .build();
        return Rpc.unary(channel, Rpc.LOGIN, new Metadata(), request, Deadline.after(TIMEOUT))
                .thenApply(answer -> {
                    last = new Token(answer.getToken(), answer.getExpiresMs());
                    return last;
                });
    }

    /** Whether another login may help after a node has refused this token. */
    boolean renew(Token refused) {
        if (credentials == null || credentials.user == null || refused.isYoungerThan(FRESH)) {
            return false;
        }
        if (refused.equals(last)) {
            last = null;
        }
        return true;
    }
}
