package kv.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.failedFuture;

import io.grpc.ClientCall;
import io.grpc.ManagedChannel;
import io.grpc.Metadata;
import io.grpc.Status;
import java.time.Duration;
import java.util.HashMap;
import java.util.Iterator;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.BiFunction;
import java.util.function.BooleanSupplier;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/**
 * Multiplexes requests over one Pipeline stream to a node, batching concurrent calls into one message. A lone call is
 * sent immediately. Confined to the client's event loop.
 *
 * <p>Invariants: a call is tracked until it completes, fails or is cancelled; a call that is cancelled or reaches its
 * limit while queued is never sent; when the stream ends, all its calls fail and it accepts no more. A call to a leader
 * times out early if the stream is silent and the shard has another leader.
 */
final class Pipeline extends ClientCall.Listener<Kv.PipelineResponse> {
    private static final int CALLS_MAX = 4096;

    /** A message of several calls stays around this size: more only delays the first of them. */
    private static final int GATHERED_BYTES_MAX = 1 << 20;

    /** Who was not let in tries again after this. */
    private static final Duration DENIED = Duration.ofSeconds(1);

    /** How often a retired connection is checked for calls and watches. */
    private static final Duration IDLE_POLL = Duration.ofSeconds(1);

    private static final Metadata.Key<String> USER_ID = Metadata.Key.of("kv-user-id", Metadata.ASCII_STRING_MARSHALLER);
    private static final Metadata.Key<String> RESPONSE_ENCODING =
            Metadata.Key.of("kv-response-encoding", Metadata.ASCII_STRING_MARSHALLER);

    /** Asks the node for empty responses while a large request arrives. */
    private static final Metadata.Key<String> RECEIPTS =
            Metadata.Key.of("kv-receipts", Metadata.ASCII_STRING_MARSHALLER);

    /** Is told once that the stream has ended, before its calls fail. */
    interface Owner {
        /** {@code failed} is false if the node is not to blame. */
        void ended(boolean failed, String why);
    }

    /** One request, which may have reached the node once it is sent. */
    static final class Call {
        final CompletableFuture<Kv.PipelineReply> reply = new CompletableFuture<>();
        private final Kv.PipelineCall request;
        private final boolean namesCluster;
        private final Deadline limit;
        private Runnable dropTimer = () -> {};
        boolean sent;

        /** Polled while the stream is silent. The call times out once it returns true. */
        BooleanSupplier hasSuccessor = () -> false;

        /** Set while the call, whose token was refused, waits for another token. */
        private @Nullable Silence late;

        private Call(Kv.PipelineCall request, boolean namesCluster, Deadline limit) {
            this.request = request;
            this.namesCluster = namesCluster;
            this.limit = limit;
        }

        private Silence timedOut() {
            return late == null ? Silence.timedOut(sent) : late;
        }
    }

    /** Done once the node has answered, or refused the login. */
    final CompletableFuture<Pipeline> opened = new CompletableFuture<>();

    /** The streams of this connection's watches. There is at most one, unless it is full. */
    final Set<WatchStream> watches = new LinkedHashSet<>();

    final ManagedChannel channel;
    final Pings pings;
    private final Loop loop;
    private final Login login;
    private final boolean compression;
    private final Owner owner;
    private final Map<Long, Call> waiting = new HashMap<>();
    private final Set<Call> unsent = new LinkedHashSet<>();
    private final WriteWindow window = new WriteWindow(System::nanoTime);
    private Login.Token token = Login.Token.NONE;
    private @Nullable ClientCall<Kv.PipelineRequest, Kv.PipelineResponse> stream;
    private @Nullable Refusal denied;
    private @Nullable String ended;
    private long nextId = 1;
    private long receipts;
    private boolean isFlushDue;
    private boolean isRetired;

    /** Since when the node has owed a response without sending any, by {@link System#nanoTime}. */
    private @Nullable Long silentSince;

    /** Identifies the token's user; null if the node did not report it. */
    private @Nullable String userId;

    /** The node has served a call that named the cluster. A stream leads to one node to its end. */
    private boolean isConfirmed;

    Pipeline(Loop loop, ManagedChannel channel, Login login, boolean compression, Owner owner) {
        this.loop = loop;
        this.channel = channel;
        this.login = login;
        this.compression = compression;
        this.owner = owner;
        this.pings = new Pings(loop, channel, why -> end(true, why));
    }

    void open() {
        Futures.then(Futures.attempt(() -> login.token(channel)), this::start, error -> {
            if (error instanceof Refusal refusal && refusal.is("UNAUTHENTICATED")) {
                // That is no fault of the node: each call says it.
                denied = refusal;
                loop.schedule(DENIED.toNanos(), () -> end(false, refusal.why()));
                opened.complete(this);
            } else {
                end(true, String.valueOf(error.getMessage()));
            }
        });
    }

    private void start(Login.Token given) {
        token = given;
        stream = channel.newCall(Rpc.PIPELINE, pings.counting);
        Metadata headers = newHeaders();
        headers.put(RECEIPTS, "1");
        stream.start(this, headers);
        stream.request(2);
        monitorSilence();
    }

    /** Times out the calls of a silent stream whose shards have other leaders, until the stream ends. */
    private void monitorSilence() {
        long silenceMs = silentSince == null ? 0 : TimeUnit.NANOSECONDS.toMillis(System.nanoTime() - silentSince);
        if (silenceMs >= Timeouts.SILENCE_TIMEOUT_MS) {
            for (Call call : List.copyOf(waiting.values())) {
                if (call.hasSuccessor.getAsBoolean()) {
                    call.reply.completeExceptionally(call.timedOut());
                }
            }
        }
        if (ended == null) {
            loop.schedule(Timeouts.silenceCheckDelay(silenceMs).toNanos(), this::monitorSilence);
        }
    }

    /**
     * Queues a request, which is built from the cluster id to name and its deadline. Failing the reply cancels the call.
     * The deadline moves, up to {@code limit}, for a large request and while bulk data moves on the connection. A
     * write is refused while the node's {@link WriteWindow} is full, unless it renews or releases a lease or a lock.
     */
    Call call(
            String cluster,
            BiFunction<String, Deadline, Kv.PipelineCall.Builder> request,
            boolean isWrite,
            Deadline deadline,
            Deadline limit) {
        check();
        String named = isConfirmed ? "" : cluster;
        long id = nextId++;
        Kv.PipelineCall message = request.apply(named, deadline).setId(id).build();
        if (isWrite && !WriteWindow.isExempt(message)) {
            window.admit(waiting.size());
        }
        Duration allowance = Timeouts.sizeAllowance(message.getSerializedSize());
        Deadline until = deadline.plus(allowance, limit);
        if (!allowance.isZero()) {
            message = request.apply(named, until).setId(id).build();
        }
        Rpc.checkFits(message);
        Call call = new Call(message, !named.isEmpty(), limit);
        waiting.put(id, call);
        unsent.add(call);
        if (silentSince == null) {
            silentSince = System.nanoTime();
        }
        pings.need();
        expire(call, until, deadline.timeout(), limit);
        Futures.whenEnded(call.reply, () -> {
            waiting.remove(id);
            unsent.remove(call);
            pings.release();
            call.dropTimer.run();
        });
        if (!isFlushDue) {
            // After what the loop has to do already, which may bring more calls.
            isFlushDue = true;
            loop.execute(this::flush);
        }
        return call;
    }

    /** Fails a call when it is due, unless it may be waiting behind bulk data. Then it gains {@code extension}. */
    private void expire(Call call, Deadline until, Duration extension, Deadline limit) {
        long progress = progress();
        call.dropTimer = loop.schedule(until.remaining(), () -> {
            if (progress() == progress || limit.isOver()) {
                call.reply.completeExceptionally(call.timedOut());
            } else {
                expire(call, limit.within(extension), extension, limit);
            }
        });
    }

    private long progress() {
        return pings.progress() + receipts;
    }

    /** Whether the token file or provider has a newer token than this connection. */
    boolean isOutdated() {
        return login.source != null && !login.source.current().equals(token.text);
    }

    /**
     * Whether a write that may have been applied over this connection can be repeated over {@code next}. Nodes keep
     * sessions per user, so they would apply the write again for another user.
     */
    boolean hasSameUser(Pipeline next) {
        return login.source == null
                || token.text.equals(next.token.text)
                || (userId != null && userId.equals(next.userId));
    }

    /** Ends a connection that gets no new calls, once its calls and watches have ended. Its owner is not notified. */
    void retire() {
        isRetired = true;
        loop.schedule(IDLE_POLL.toNanos(), () -> {
            if (ended == null && pings.isNeeded()) {
                retire();
            } else {
                end(false, "the client has a new token");
            }
        });
    }

    /** Notes that the node has accepted this connection's token. */
    void accepted() {
        if (login.source != null) {
            login.source.accepted();
        }
    }

    /** For calls beside the stream. */
    Metadata headers() {
        check();
        return newHeaders();
    }

    private Metadata newHeaders() {
        Metadata headers = token.headers();
        if (compression) {
            headers.put(RESPONSE_ENCODING, "gzip");
        }
        return headers;
    }

    /** Calls on its channel must be left alone then: gRPC may have ended the threads that would serve them. */
    boolean hasEnded() {
        return ended != null;
    }

    private void check() {
        if (denied != null) {
            throw denied;
        }
        if (ended != null) {
            throw Silence.lost(ended, false);
        }
    }

    /** Writes only what the transport takes now: the rest stays here, where it can be given up. */
    private void flush() {
        isFlushDue = false;
        while (ended == null && stream != null && !unsent.isEmpty() && stream.isReady()) {
            var message = Kv.PipelineRequest.newBuilder();
            int bytes = 0;
            for (Iterator<Call> calls = unsent.iterator(); calls.hasNext() && message.getCallsCount() < CALLS_MAX; ) {
                Call call = calls.next();
                if (call.limit.isOver()) {
                    // After a stall of the process, this runs before the timer that fails the call.
                    calls.remove();
                    continue;
                }
                bytes += Rpc.framedSize(call.request);
                if (bytes > GATHERED_BYTES_MAX && message.getCallsCount() > 0) {
                    break;
                }
                calls.remove();
                call.sent = true;
                message.addCalls(call.request);
            }
            if (message.getCallsCount() > 0) {
                stream.sendMessage(message.build());
            }
        }
    }

    @Override
    public void onReady() {
        flush();
    }

    @Override
    public void onHeaders(Metadata headers) {
        userId = headers.get(USER_ID);
        opened.complete(this);
    }

    @Override
    public void onMessage(Kv.PipelineResponse message) {
        pings.heard();
        requireNonNull(stream).request(1);
        if (message.getRepliesCount() == 0) {
            receipts++;
        }
        window.update(message);
        for (Kv.PipelineReply reply : message.getRepliesList()) {
            Call call = waiting.remove(reply.getId());
            if (call != null) {
                answer(call, reply);
            }
        }
        silentSince = waiting.isEmpty() ? null : System.nanoTime();
    }

    private void answer(Call call, Kv.PipelineReply reply) {
        if (reply.hasFailure()) {
            fail(call, Refusal.of(reply.getFailure()));
        } else if (reply.getResponseCase()
                .name()
                .equals(call.request.getRequestCase().name())) {
            isConfirmed |= call.namesCluster;
            accepted();
            call.reply.complete(reply);
        } else {
            call.reply.completeExceptionally(
                    Refusal.foreign(Status.Code.INTERNAL, "the node's reply has the wrong type"));
        }
    }

    private void fail(Call call, Refusal refusal) {
        TokenSource source = login.source;
        if (source == null || !refusal.is("UNAUTHENTICATED")) {
            call.reply.completeExceptionally(orLoginAgain(refusal));
            return;
        }
        call.sent = false;
        call.late = source.late(refusal);
        Futures.then(
                source.refused(token.text, refusal),
                call.reply::completeExceptionally,
                call.reply::completeExceptionally);
    }

    /** Fails a call beside the stream: with a silence if a new token or another login may help. */
    <T> CompletableFuture<T> refused(Job job, Miss miss, Deadline deadline) {
        TokenSource source = login.source;
        if (source == null || !miss.is("UNAUTHENTICATED")) {
            return failedFuture(orLoginAgain(miss));
        }
        return job.own(source.refused(token.text, miss), deadline, () -> source.late(miss))
                .thenCompose(CompletableFuture::failedFuture);
    }

    /** If the node does not believe the token and another login may help, the connection ends for it. */
    private Miss orLoginAgain(Miss miss) {
        if (denied != null || !miss.is("UNAUTHENTICATED") || !login.renew(token)) {
            return miss;
        }
        String why = "the client is logging in again";
        end(false, why);
        return Silence.lost(why, false);
    }

    @Override
    public void onClose(Status status, Metadata trailers) {
        end(!status.isOk(), status.isOk() ? "the node ended the stream" : Rpc.describe(status));
    }

    void end(boolean failed, String why) {
        if (ended != null) {
            return;
        }
        ended = why;
        pings.stop();
        watches.forEach(WatchStream::drain);
        channel.shutdownNow();
        if (!isRetired) {
            owner.ended(failed || !opened.isDone(), why);
        }
        opened.completeExceptionally(Silence.unreachable(why));
        for (Call call : List.copyOf(waiting.values())) {
            call.reply.completeExceptionally(Silence.lost(why, call.sent));
        }
    }
}
