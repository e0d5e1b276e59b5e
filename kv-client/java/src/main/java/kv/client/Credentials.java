package kv.client;

import static java.util.Objects.requireNonNull;

import org.jspecify.annotations.Nullable;

/** Who a client is. No message shows what it holds, and without TLS it is said only to nodes on loopback. */
public final class Credentials {
    /** Null if the secret is a key or token. */
    final @Nullable String user;

    final String secret;

    private Credentials(@Nullable String user, String secret) {
        this.user = user;
        this.secret = secret;
    }

    /** By a key that {@code kvctl key create} made, or a token that a login gave. */
    public static Credentials bearer(String keyOrToken) {
        String text = keyOrToken.strip();
        if (!text.matches("[!-~]+")) {
            throw KvException.invalid("credentials", "a key or token is one word of ASCII");
        }
        return new Credentials(null, text);
    }

    /** By a password. The client logs in when it connects, and again when its token has expired. */
    public static Credentials password(String user, String password) {
        return new Credentials(requireNonNull(user, "user"), requireNonNull(password, "password"));
    }

    @Override
    public String toString() {
        return "Credentials[hidden]";
    }
}
