package kv.client;

import io.grpc.ChannelCredentials;
import io.grpc.EquivalentAddressGroup;
import io.grpc.Grpc;
import io.grpc.ManagedChannelBuilder;
import io.grpc.NameResolver;
import io.grpc.NameResolverProvider;
import io.grpc.NameResolverRegistry;
import io.grpc.Status;
import io.grpc.StatusOr;
import java.net.InetAddress;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.UnknownHostException;
import java.util.Arrays;
import java.util.List;
import java.util.Objects;

/**
 * Resolves host names that gRPC rejects because {@link URI} considers them invalid, such as Docker Compose's {@code
 * shop_kv_1}. Registered only for the channel that needs it.
 */
final class Names extends NameResolverProvider {
    private static final String SCHEME = "dns";

    private final String address;

    private Names(String address) {
        this.address = address;
    }

    /** Begins a channel to {@code host:port}. */
    static ManagedChannelBuilder<?> channel(String address, ChannelCredentials security) {
        String target = SCHEME + ":///" + address.replace("[", "%5B").replace("]", "%5D");
        if (URI.create("//" + address).getHost() != null) {
            return Grpc.newChannelBuilder(target, security);
        }
        NameResolverRegistry own = new NameResolverRegistry();
        own.register(new Names(address));
        return Grpc.newChannelBuilder(target, security, own);
    }

    @Override
    protected boolean isAvailable() {
        return true;
    }

    @Override
    protected int priority() {
        return 5;
    }

    @Override
    public String getDefaultScheme() {
        return SCHEME;
    }

    /** It looks once: a channel ends with its first connection. */
    @Override
    public NameResolver newNameResolver(URI target, NameResolver.Args args) {
        return new NameResolver() {
            @Override
            public String getServiceAuthority() {
                return address;
            }

            @Override
            public void start(Listener2 listener) {
                Objects.requireNonNull(args.getOffloadExecutor())
                        .execute(() -> listener.onResult(ResolutionResult.newBuilder()
                                .setAddressesOrError(lookUp())
                                .build()));
            }

            @Override
            public void shutdown() {}
        };
    }

    /** Blocks. */
    private StatusOr<List<EquivalentAddressGroup>> lookUp() {
        int colon = address.lastIndexOf(':');
        try {
            int port = Integer.parseInt(address.substring(colon + 1));
            return StatusOr.fromValue(Arrays.stream(InetAddress.getAllByName(address.substring(0, colon)))
                    .map(found -> new EquivalentAddressGroup(new InetSocketAddress(found, port)))
                    .toList());
        } catch (UnknownHostException | RuntimeException unknown) {
            return StatusOr.fromStatus(Status.UNAVAILABLE.withCause(unknown));
        }
    }
}
