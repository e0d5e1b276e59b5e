package kv.client;

import io.grpc.ClientCall;
import io.grpc.Metadata;
import io.grpc.Status;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import kv.v1.Kv;

/**
 * Multiplexes the watches of one connection over one gRPC stream. Confined to the client's event loop.
 *
 * <p>Invariants: the stream is always read, so an unread watch delays no other; ids are never reused, so the late
 * messages of a stopped watch reach no receiver; the stream ends with its last watch.
 *
 * <p>Not here: buffering ({@link Unread}) and resuming ({@link Watching}).
 */
final class WatchStream extends ClientCall.Listener<Kv.WatchResponse> {
    /** A node accepts 16,384 watches on a stream. */
    static final int WATCHES_MAX = 16_000;

    /** How many messages gRPC may hand to the event loop before the loop has processed the first. */
    private static final int READ_AHEAD_MESSAGES = 8;

    /** Receives the messages of a watch that has started, until its subscription is closed. */
    interface Receiver {
        void changed(Kv.WatchChanges changes);

        void ended(Miss why);
    }

    /** One watch on the stream. */
    final class Subscription {
        /** Fails with a {@link Miss} if the watch ends before the node has confirmed it. */
        final CompletableFuture<Kv.WatchStarted> started = new CompletableFuture<>();

        private final long id = nextId++;
        private final Receiver receiver;

        private Subscription(Receiver receiver) {
            this.receiver = receiver;
        }

        void close() {
            if (remove(this) && isOpen()) {
                call.sendMessage(
                        request().setStop(Kv.StopWatch.getDefaultInstance()).build());
            }
        }

        private Kv.WatchRequest.Builder request() {
            return Kv.WatchRequest.newBuilder().setWatchId(id);
        }

        private void receive(Kv.WatchResponse message) {
            if (message.hasEnded()) {
                remove(this);
                end(Refusal.of(message.getEnded()));
            } else if (started.isDone()) {
                receiver.changed(message.getChanges());
            } else if (message.hasStarted()) {
                started.complete(message.getStarted());
            } else {
                close();
                end(Silence.lost("the node did not confirm that the watch has started", false));
            }
        }

        private void end(Miss why) {
            if (!started.completeExceptionally(why)) {
                receiver.ended(why);
            }
        }
    }

    private final Pipeline pipeline;
    private final ClientCall<Kv.WatchRequest, Kv.WatchResponse> call;
    private final Map<Long, Subscription> subscriptions = new LinkedHashMap<>();
    private long nextId = 1;

    private WatchStream(Pipeline pipeline) {
        this.pipeline = pipeline;
        this.call = pipeline.channel.newCall(Rpc.WATCH, pipeline.pings.counting);
    }

    /** Starts a watch on a stream with room, which it opens if necessary. Throws a {@link Miss}. */
    static Subscription subscribe(Pipeline pipeline, Kv.StartWatch start, Receiver receiver) {
        Metadata headers = pipeline.headers();
        Rpc.checkFits(start);
        return pipeline.watches.stream()
                .filter(stream -> stream.subscriptions.size() < WATCHES_MAX)
                .findFirst()
                .orElseGet(() -> open(pipeline, headers))
                .add(start, receiver);
    }

    private static WatchStream open(Pipeline pipeline, Metadata headers) {
        WatchStream stream = new WatchStream(pipeline);
        stream.call.start(stream, headers);
        stream.call.request(READ_AHEAD_MESSAGES);
        pipeline.pings.need();
        pipeline.watches.add(stream);
        return stream;
    }

    private Subscription add(Kv.StartWatch start, Receiver receiver) {
        Subscription subscription = new Subscription(receiver);
        subscriptions.put(subscription.id, subscription);
        call.sendMessage(subscription.request().setStart(start).build());
        return subscription;
    }

    /** Returns false if the watch had already ended. */
    private boolean remove(Subscription subscription) {
        if (subscriptions.remove(subscription.id) == null) {
            return false;
        }
        if (subscriptions.isEmpty()) {
            if (isOpen()) {
                call.cancel("the last watch has ended", null);
            }
            detach();
        }
        return true;
    }

    private boolean isOpen() {
        return pipeline.watches.contains(this) && !pipeline.hasEnded();
    }

    private void detach() {
        if (pipeline.watches.remove(this)) {
            pipeline.pings.release();
        }
    }

    @Override
    public void onMessage(Kv.WatchResponse message) {
        pipeline.pings.heard();
        if (isOpen()) {
            call.request(1);
        }
        Subscription subscription = subscriptions.get(message.getWatchId());
        if (subscription != null) {
            subscription.receive(message);
        }
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
        detach();
        Miss why = Rpc.miss(status, trailers);
        List<Subscription> interrupted = List.copyOf(subscriptions.values());
        subscriptions.clear();
        interrupted.forEach(subscription -> subscription.end(why));
    }

    /** After a lost connection, gRPC holds received messages in pooled direct memory until they are requested. */
    void drain() {
        call.request(Integer.MAX_VALUE - READ_AHEAD_MESSAGES);
    }
}
