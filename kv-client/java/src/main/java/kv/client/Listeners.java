package kv.client;

import java.time.Duration;
import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.HexFormat;
import java.util.List;
import java.util.Optional;
import java.util.function.Consumer;
import kv.v1.Kv;
import org.jspecify.annotations.Nullable;

/** Calls the application's request listeners, and keeps their exceptions from failing a request. */
record Listeners(List<RequestListener> all) {
    static final Listeners NONE = new Listeners(List.of());

    /** The observations of one request, and the last trace context that they returned. */
    record Started(List<RequestListener.Observation> observations, Optional<Kv.TraceContext> trace, long atNanos) {
        private static final Started UNOBSERVED = new Started(List.of(), Optional.empty(), 0);

        void finish(int attempts, @Nullable Throwable error) {
            if (!observations.isEmpty()) {
                Duration duration = Duration.ofNanos(System.nanoTime() - atNanos);
                var result = new RequestListener.Result(duration, attempts, Optional.ofNullable(error));
                callEach(observations, observation -> observation.finished(result));
            }
        }
    }

    /** Must run on the caller's thread. */
    Listeners capture() {
        if (all.isEmpty()) {
            return this;
        }
        List<RequestListener> captured = new ArrayList<>();
        callEach(all, listener -> captured.add(listener.capture()));
        return new Listeners(captured);
    }

    Started start(Operation operation, String keyspace) {
        if (all.isEmpty()) {
            return Started.UNOBSERVED;
        }
        var request = new RequestListener.Request(operation.name(), keyspace);
        List<RequestListener.Observation> observations = new ArrayList<>();
        callEach(all, listener -> observations.add(listener.started(request)));
        Deque<Kv.TraceContext> traces = new ArrayDeque<>();
        callEach(observations, one -> one.traceContext().map(Listeners::encode).ifPresent(traces::add));
        return new Started(observations, Optional.ofNullable(traces.peekLast()), System.nanoTime());
    }

    private static Kv.TraceContext encode(RequestListener.TraceContext trace) {
        return Kv.TraceContext.newBuilder()
                .setTraceHigh(HexFormat.fromHexDigitsToLong(trace.traceId(), 0, 16))
                .setTraceLow(HexFormat.fromHexDigitsToLong(trace.traceId(), 16, 32))
                .setSpanId(HexFormat.fromHexDigitsToLong(trace.spanId()))
                .setSampled(trace.sampled())
                .build();
    }

    private static <T> void callEach(List<T> targets, Consumer<T> call) {
        for (T target : targets) {
            try {
                call.accept(target);
            } catch (RuntimeException | Error error) {
                Log.warn("a request listener failed", error);
            }
        }
    }
}
