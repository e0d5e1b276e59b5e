package kv.client;

import static java.util.Objects.requireNonNull;

import java.nio.file.Path;
import java.util.concurrent.Callable;
import org.jspecify.annotations.Nullable;

/** A client's credentials. They never appear in messages, and without TLS are sent only to loopback addresses. */
public final class Credentials {
    /** Null if the secret is a key or token. */
    final @Nullable String user;

    final String secret;

    /** Null unless tokens come from a file or a provider; then the secret is empty. */
    final @Nullable TokenLoader loader;

    private Credentials(@Nullable String user, String secret, @Nullable TokenLoader loader) {
        this.user = user;
        this.secret = secret;
        this.loader = loader;
    }

    /** Authenticates with an API key from {@code kvctl api-key create}, or with a login token. */
    public static Credentials bearer(String keyOrToken) {
        String text = keyOrToken.strip();
        if (!text.matches("[!-~]+")) {
            throw KvException.invalid("credentials", "an API key or token must be one word of ASCII");
        }
        return new Credentials(null, text, null);
    }

    /** An alias of {@link #bearer}, under the name that all clients share. */
    public static Credentials token(String keyOrToken) {
        return bearer(keyOrToken);
    }

    /**
     * Authenticates with the token or API key in a file, which may be replaced while the client runs. The file is read
     * again when the token is older than 10 s, and when a node refuses it. If that fails, the previous token stays in
     * use.
     */
    public static Credentials tokenFile(Path file) {
        if (requireNonNull(file, "file").toString().isEmpty()) {
            throw KvException.invalid("credentials", "the path of the token file is empty");
        }
        return new Credentials(null, "", TokenLoader.ofFile(file));
    }

    /**
     * Authenticates with the token that a function returns. The function is called whenever {@link #tokenFile} would
     * read its file. It runs on a dedicated thread and may block. That thread is interrupted after 10 s, or when the
     * client is closed.
     */
    public static Credentials tokenProvider(Callable<String> provider) {
        return new Credentials(null, "", TokenLoader.ofProvider(requireNonNull(provider, "provider")));
    }

    /** Authenticates with a password. The client logs in when it connects, and again when its token expires. */
    public static Credentials password(String user, String password) {
        return new Credentials(requireNonNull(user, "user"), requireNonNull(password, "password"), null);
    }

    @Override
    public String toString() {
        return "Credentials[hidden]";
    }
}
