package kv.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import io.grpc.ChannelCredentials;
import io.grpc.TlsChannelCredentials;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.io.UncheckedIOException;
import org.jspecify.annotations.Nullable;

/** TLS options: the trusted CAs and an optional client certificate. A node's certificate must match its host name. */
public final class Tls {
    private final @Nullable String authorities;
    final ChannelCredentials wire;

    private Tls(@Nullable String authorities, @Nullable String chain, @Nullable String key) {
        this.authorities = authorities;
        TlsChannelCredentials.Builder builder = TlsChannelCredentials.newBuilder();
        try {
            if (authorities != null) {
                builder.trustManager(pem("authorities", authorities, "CERTIFICATE"));
            }
            if (chain != null && key != null) {
                builder.keyManager(pem("certificate", chain, "CERTIFICATE"), pem("key", key, "PRIVATE KEY"));
            }
        } catch (IOException impossible) {
            throw new UncheckedIOException(impossible);
        }
        wire = builder.build();
    }

    /** Trusts the JVM's default CAs. */
    public static Tls system() {
        return new Tls(null, null, null);
    }

    /** Trusts only the given CA certificates, in PEM format. */
    public static Tls trusting(String authorities) {
        return new Tls(requireNonNull(authorities, "authorities"), null, null);
    }

    /** Adds a client certificate for mutual TLS. Both arguments are PEM; the key must be unencrypted PKCS #8. */
    public Tls withCertificate(String chain, String key) {
        requireNonNull(chain, "chain");
        if (requireNonNull(key, "key").contains("BEGIN ENCRYPTED PRIVATE KEY") || key.contains("4,ENCRYPTED")) {
            throw KvException.invalid(
                    "key", "the private key is encrypted: decrypt it with `openssl pkey -in KEY -out NEW_KEY`");
        }
        return new Tls(authorities, chain, key);
    }

    private static ByteArrayInputStream pem(String field, String text, String kind) {
        String begin = "-----BEGIN " + kind + "-----";
        if (!text.contains(begin)) {
            throw KvException.invalid(field, "has no line " + begin + ": pass the file's content, not its name");
        }
        return new ByteArrayInputStream(text.getBytes(UTF_8));
    }
}
