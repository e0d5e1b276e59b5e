package kv.client;

import com.google.protobuf.Empty;
import io.grpc.CallOptions;
import io.grpc.ClientStreamTracer;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import java.time.Duration;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Consumer;

/**
 * Detects an unresponsive node while calls or watches are pending. grpc-java pings at most every ten seconds, which
 * exceeds a request's timeout, so this class sends health checks instead. On a slow link, their responses wait
 * behind other data, so any received byte of a stream also shows that the node is alive. Confined to the client's event loop.
 */
final class Pings {
    private static final Duration QUIET = Duration.ofMillis(500);
    private static final Duration TIMEOUT = Duration.ofSeconds(1);

    /** What the loop has not seen yet gets this long, in case it was this process that stood still. */
    private static final Duration GRACE = Duration.ofMillis(100);

    /** Progress is counted once for this many received bytes. */
    private static final int PROGRESS_BYTES = 16 << 10;

    /** The options for the connection's streams, which count the bytes even of an incomplete message. */
    final CallOptions counting = CallOptions.DEFAULT.withStreamTracerFactory(new ClientStreamTracer.Factory() {
        @Override
        public ClientStreamTracer newClientStreamTracer(ClientStreamTracer.StreamInfo info, Metadata headers) {
            return new ClientStreamTracer() {
                @Override
                public void inboundWireSize(long bytes) {
                    receivedBytes.addAndGet(bytes);
                }
            };
        }
    });

    /** Written by gRPC's threads. */
    private final AtomicLong receivedBytes = new AtomicLong();

    private final Loop loop;
    private final ManagedChannel channel;
    private final Consumer<String> dead;
    private long knownBytes;
    private int needed;
    private boolean isHeard;
    private boolean isRunning;
    private boolean isStopped;

    Pings(Loop loop, ManagedChannel channel, Consumer<String> dead) {
        this.loop = loop;
        this.channel = channel;
        this.dead = dead;
    }

    /** Somebody waits for the node, until {@link #release}. */
    void need() {
        needed++;
        if (!isRunning) {
            isRunning = true;
            listen();
        }
    }

    void release() {
        needed--;
    }

    /** Whether a call or a watch waits for the node. */
    boolean isNeeded() {
        return needed > 0;
    }

    void heard() {
        isHeard = true;
    }

    /** Grows while bulk data arrives. */
    long progress() {
        return receivedBytes.get() / PROGRESS_BYTES;
    }

    private boolean hasHeard() {
        return isHeard || receivedBytes.get() != knownBytes;
    }

    void stop() {
        isStopped = true;
    }

    private void listen() {
        isHeard = false;
        knownBytes = receivedBytes.get();
        loop.schedule(QUIET.toNanos(), this::look);
    }

    private void look() {
        if (isStopped || needed == 0) {
            isRunning = false;
        } else if (hasHeard()) {
            listen();
        } else {
            ping();
        }
    }

    /** Any answer will do, also that of a proxy which knows no such method. */
    private void ping() {
        var answer = Rpc.unary(
                channel,
                Rpc.HEALTH,
                new Metadata(),
                Empty.getDefaultInstance(),
                Deadline.after(TIMEOUT.multipliedBy(60)));
        Runnable judge = () -> {
            if (!answer.isDone() && !hasHeard()) {
                dead.accept("no response to a ping within " + Durations.words(TIMEOUT));
            }
            answer.cancel(false);
        };
        Runnable dropTimer = loop.schedule(TIMEOUT.toNanos(), () -> loop.schedule(GRACE.toNanos(), judge));
        Futures.whenEnded(answer, () -> {
            dropTimer.run();
            listen();
        });
    }
}
