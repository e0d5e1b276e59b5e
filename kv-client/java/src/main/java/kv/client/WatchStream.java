package kv.client;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;

import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.concurrent.CompletableFuture;
import java.util.function.UnaryOperator;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/** The gRPC stream of one watch on one node, read on demand for backpressure. Confined to the client's event loop. */
final class WatchStream extends ClientCall.Listener<Kv.WatchResponse> {
    private final Pipeline pipeline;
    private final ClientCall<Kv.WatchRequest, Kv.WatchResponse> call;
    private Kv.@Nullable WatchResponse come;
    private @Nullable Miss ended;
    private boolean isRequested;
    private CompletableFuture<Boolean> news = new CompletableFuture<>();

    private WatchStream(Pipeline pipeline) {
        this.pipeline = pipeline;
        this.call = pipeline.channel.newCall(Rpc.WATCH, pipeline.pings.counting);
    }

    static WatchStream open(Pipeline pipeline, Kv.StartWatch start) {
        Metadata headers = pipeline.headers();
        WatchStream stream = new WatchStream(pipeline);
        stream.call.start(stream, headers);
        stream.call.sendMessage(
                Kv.WatchRequest.newBuilder().setWatchId(1).setStart(start).build());
        pipeline.pings.need();
        pipeline.watches.add(stream);
        return stream;
    }

    /** The next message; fails with a {@link Miss} once the watch has ended here. A wait that is stopped loses none. */
    CompletableFuture<Kv.WatchResponse> next(UnaryOperator<CompletableFuture<Boolean>> own) {
        Kv.WatchResponse message = come;
        if (message != null) {
            come = null;
            return message.hasEnded() ? failedFuture(Refusal.of(message.getEnded())) : completedFuture(message);
        }
        if (ended != null) {
            return failedFuture(ended);
        }
        if (pipeline.hasEnded()) {
            return failedFuture(Silence.lost("the connection has ended", false));
        }
        if (!isRequested) {
            isRequested = true;
            call.request(1);
        }
        news = new CompletableFuture<>();
        return own.apply(news).thenCompose(any -> next(own));
    }

    @Override
    public void onMessage(Kv.WatchResponse message) {
        if (!isRequested) {
            // The watch must resume before this message, whatever status follows it.
            ended = Silence.lost("the connection has ended", false);
            return;
        }
        pipeline.pings.heard();
        isRequested = false;
        come = message;
        news.complete(true);
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
        pipeline.pings.release();
        pipeline.watches.remove(this);
        if (ended == null) {
            ended = Rpc.miss(status, trailers);
        }
        news.complete(true);
    }

    /** After a lost connection, gRPC holds received messages in pooled direct memory until they are requested. */
    void discardUnread() {
        call.request(Integer.MAX_VALUE);
    }

    void close() {
        if (!pipeline.hasEnded()) {
            call.cancel("the watch has ended", null);
        }
    }
}
