package kv.client;

import java.time.Duration;
import java.util.Optional;

/**
 * Observes each request for metrics or tracing, including each page of a scan and background lease renewals, but not
 * watches. It runs on the client's event loop, so it must not block. Its exceptions are logged and otherwise ignored.
 *
 * @see ClientBuilder#listener
 */
@FunctionalInterface
public interface RequestListener {
    /** Called before a request's first attempt. */
    Observation started(Request request);

    /** Called on the caller's thread to capture thread-local context. Returns the listener for that call's requests. */
    default RequestListener capture() {
        return this;
    }

    /** Observes one request. */
    @FunctionalInterface
    interface Observation {
        /** Called after the request's last attempt. */
        void finished(Result result);

        /** Returns the trace context to send to the node. */
        default Optional<TraceContext> traceContext() {
            return Optional.empty();
        }
    }

    /**
     * A request, without its keys and values.
     *
     * @param operation the call's name in the protocol, such as {@code get}, {@code put} or {@code batch_write}
     */
    record Request(String operation, String keyspace) {}

    /**
     * A finished request.
     *
     * @param duration the total time, including retries
     * @param error empty on success, and otherwise normally a {@link KvException}
     */
    record Result(Duration duration, int attempts, Optional<Throwable> error) {}

    /**
     * The fields of a W3C traceparent.
     *
     * @param traceId 32 hexadecimal digits
     * @param spanId 16 hexadecimal digits
     * @param sampled whether nodes export their spans of the request
     */
    record TraceContext(String traceId, String spanId, boolean sampled) {}
}
