package kv.client;

import io.opentelemetry.api.OpenTelemetry;
import io.opentelemetry.api.common.Attributes;
import io.opentelemetry.api.common.AttributesBuilder;
import io.opentelemetry.api.metrics.DoubleHistogram;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.api.trace.SpanContext;
import io.opentelemetry.api.trace.SpanKind;
import io.opentelemetry.api.trace.StatusCode;
import io.opentelemetry.api.trace.Tracer;
import io.opentelemetry.context.Context;
import java.util.List;
import java.util.Optional;

/**
 * Reports requests to OpenTelemetry. For each request, it starts a client span below the caller's current span, makes
 * that span the parent of the node's spans, and records the histogram {@code db.client.operation.duration}. Only this
 * class needs the optional dependency {@code io.opentelemetry:opentelemetry-api}.
 */
public final class OpenTelemetryListener implements RequestListener {
    private static final String SCOPE = "kv.client";

    private final Tracer tracer;
    private final DoubleHistogram durations;

    public OpenTelemetryListener(OpenTelemetry telemetry) {
        tracer = telemetry.getTracer(SCOPE, KvClient.VERSION);
        durations = telemetry
                .meterBuilder(SCOPE)
                .setInstrumentationVersion(KvClient.VERSION)
                .build()
                .histogramBuilder("db.client.operation.duration")
                .setUnit("s")
                .setDescription("The duration of requests, including retries.")
                .setExplicitBucketBoundariesAdvice(List.of(0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1.0, 5.0, 10.0))
                .build();
    }

    @Override
    public RequestListener capture() {
        Context parent = Context.current();
        return request -> new RequestSpan(request, parent);
    }

    @Override
    public Observation started(Request request) {
        return new RequestSpan(request, Context.root());
    }

    private final class RequestSpan implements Observation {
        private final AttributesBuilder attributes;
        private final Span span;

        RequestSpan(Request request, Context parent) {
            attributes = Attributes.builder()
                    .put("db.system.name", "kv")
                    .put("db.namespace", request.keyspace())
                    .put("db.operation.name", request.operation());
            span = tracer.spanBuilder(request.operation() + " " + request.keyspace())
                    .setParent(parent)
                    .setSpanKind(SpanKind.CLIENT)
                    .setAllAttributes(attributes.build())
                    .startSpan();
        }

        @Override
        public Optional<TraceContext> traceContext() {
            return Optional.of(span.getSpanContext())
                    .filter(SpanContext::isValid)
                    .map(own -> new TraceContext(own.getTraceId(), own.getSpanId(), own.isSampled()));
        }

        @Override
        public void finished(Result result) {
            result.error().ifPresent(error -> {
                // The message is omitted, because it may quote a key.
                String reason =
                        error instanceof KvException known && !known.reason().isEmpty() ? known.reason() : "_OTHER";
                attributes.put("error.type", reason);
                span.setAttribute("error.type", reason).setStatus(StatusCode.ERROR, reason);
            });
            span.setAttribute("kv.attempts", result.attempts()).end();
            durations.record(
                    result.duration().toNanos() / 1e9,
                    attributes.build(),
                    Context.root().with(span));
        }
    }
}
