package kv.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.opentelemetry.api.common.AttributeKey;
import io.opentelemetry.api.trace.Span;
import io.opentelemetry.context.Context;
import io.opentelemetry.sdk.OpenTelemetrySdk;
import io.opentelemetry.sdk.metrics.SdkMeterProvider;
import io.opentelemetry.sdk.testing.exporter.InMemoryMetricReader;
import io.opentelemetry.sdk.testing.exporter.InMemorySpanExporter;
import io.opentelemetry.sdk.trace.SdkTracerProvider;
import io.opentelemetry.sdk.trace.data.SpanData;
import io.opentelemetry.sdk.trace.export.SimpleSpanProcessor;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.logging.Level;
import java.util.logging.Logger;
import kv.v1.Kv;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.Test;

/** Request listeners, logging, and OpenTelemetry with its SDK. */
final class ListenersTest {
    private final Puppet node = new Puppet();

    @AfterEach
    void close() {
        node.close();
    }

    private void serveGet() {
        node.reply(Kv.PipelineReply.newBuilder().setGet(Kv.GetResponse.getDefaultInstance()));
    }

    @Test
    void requestsBecomeChildSpansWhoseContextReachesTheNode() throws InterruptedException {
        var spans = InMemorySpanExporter.create();
        var metrics = InMemoryMetricReader.create();
        var tracers = SdkTracerProvider.builder().addSpanProcessor(SimpleSpanProcessor.create(spans));
        var meters = SdkMeterProvider.builder().registerMetricReader(metrics);
        try (var sdk = OpenTelemetrySdk.builder()
                        .setTracerProvider(tracers.build())
                        .setMeterProvider(meters.build())
                        .build();
                KvClient kv = Fake.patient(node.address())
                        .listener(new OpenTelemetryListener(sdk))
                        .build()) {
            serveGet();
            serveGet();
            node.refuse("PERMISSION_DENIED");
            Span parent = sdk.getTracer("test").spanBuilder("parent").startSpan();
            Runnable calls = () -> {
                kv.async().get("a").join();
                kv.async().transaction(tx -> tx.get("a")).join();
                assertThrows(KvException.Denied.class, () -> kv.get("a"));
            };
            Context.root().with(parent).wrap(calls).run();

            List<SpanData> finished = spans.getFinishedSpanItems();
            assertEquals(
                    List.of("", "", "PERMISSION_DENIED"),
                    finished.stream()
                            .map(span -> span.getStatus().getDescription())
                            .toList());
            for (SpanData span : finished) {
                assertEquals("get default", span.getName());
                assertEquals(parent.getSpanContext(), span.getParentSpanContext());
                Kv.TraceContext sent = node.calls.take().getGet().getHeader().getTrace();
                assertEquals(span.getTraceId(), "%016x%016x".formatted(sent.getTraceHigh(), sent.getTraceLow()));
                assertEquals(span.getSpanId(), "%016x".formatted(sent.getSpanId()));
                assertTrue(sent.getSampled());
            }
            Map<String, Long> counts = new HashMap<>();
            metrics.collectAllMetrics().stream()
                    .filter(metric -> metric.getName().equals("db.client.operation.duration"))
                    .flatMap(metric -> metric.getHistogramData().getPoints().stream())
                    .forEach(point -> counts.put(
                            String.valueOf(point.getAttributes().get(AttributeKey.stringKey("error.type"))),
                            point.getCount()));
            assertEquals(Map.of("null", 2L, "PERMISSION_DENIED", 1L), counts);
        }
    }

    @Test
    void retriesAndFailingListenersAreLoggedAndTheRequestSucceeds() {
        List<String> seen = new CopyOnWriteArrayList<>();
        Logger logger = Logger.getLogger("kv.client");
        logger.setLevel(Level.FINE);
        logger.setFilter(entry -> {
            seen.add(entry.getLevel() + " " + entry.getMessage().split(":", 2)[0]);
            return false;
        });
        try (KvClient kv = Fake.patient(node.address())
                .listener(request -> result -> {
                    throw new IllegalStateException();
                })
                .listener(request -> result -> seen.add(request.operation() + " in " + result.attempts()))
                .connect()) {
            node.refuse("OVERLOADED");
            serveGet();
            assertEquals(Optional.empty(), kv.get("a"));
            assertEquals(
                    List.of(
                            "FINE attempt 1 of get in keyspace default failed",
                            "WARNING a request listener failed",
                            "get in 2"),
                    seen);
        } finally {
            logger.setFilter(null);
            logger.setLevel(null);
        }
    }
}
