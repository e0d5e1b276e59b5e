// OpenTelemetry spans and metrics, as `kv-client/otel`. Only this module needs the optional `@opentelemetry/api`.

import {
    type Attributes,
    isSpanContextValid,
    type MeterProvider,
    metrics,
    type Span,
    SpanKind,
    SpanStatusCode,
    type TracerProvider,
    trace,
} from "@opentelemetry/api";
import { KvError } from "./errors.js";
import type { Hook, RequestInfo } from "./hooks.js";
import { VERSION } from "./version.js";

const DURATION_BUCKETS = [0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10];

/** Both default to the global providers, which must be registered first. */
export interface OpenTelemetryOptions {
    readonly tracerProvider?: TracerProvider | undefined;
    readonly meterProvider?: MeterProvider | undefined;
}

/** Records a client span and the duration of each request, and sends the span's context to the node. */
export function openTelemetryHook({
    tracerProvider = trace,
    meterProvider = metrics,
}: OpenTelemetryOptions = {}): Hook {
    const tracer = tracerProvider.getTracer("kv-client", VERSION);
    const meter = meterProvider.getMeter("kv-client", VERSION);
    const durations = meter.createHistogram("db.client.operation.duration", {
        unit: "s",
        description: "Duration of requests, including retries",
        advice: { explicitBucketBoundaries: DURATION_BUCKETS },
    });
    const retries = meter.createCounter("kv.client.retries", {
        unit: "{retry}",
        description: "Attempts after a request's first",
    });
    const spans = new WeakMap<RequestInfo, Span>();
    return {
        onStart(request) {
            const name = `${request.operation} ${request.keyspace}`;
            const span = tracer.startSpan(name, { kind: SpanKind.CLIENT, attributes: toAttributes(request) });
            spans.set(request, span);
            if (isSpanContextValid(span.spanContext())) {
                const { traceId, spanId, traceFlags } = span.spanContext();
                request.traceparent = `00-${traceId}-${spanId}-${traceFlags.toString(16).padStart(2, "0")}`;
            }
        },
        onRetry(request, error) {
            const attributes = toAttributes(request, error);
            spans.get(request)?.addEvent("retry", attributes);
            retries.add(1, attributes);
        },
        onEnd(request, error) {
            const attributes = toAttributes(request, error);
            const span = spans.get(request);
            span?.setAttributes({ ...attributes, "kv.attempts": request.attempts });
            if (error !== undefined) {
                span?.setStatus({ code: SpanStatusCode.ERROR });
            }
            span?.end();
            durations.record(request.durationMs / 1000, attributes);
        },
    };
}

/** Omits the error's message, which may name a key. */
function toAttributes({ keyspace, operation, address }: RequestInfo, error?: unknown): Attributes {
    const attributes: Attributes = { "db.system.name": "kv", "db.namespace": keyspace, "db.operation.name": operation };
    const server = /^\[?(.*?)\]?:(\d+)$/.exec(address ?? "");
    if (server) {
        attributes["server.address"] = server[1];
        attributes["server.port"] = Number(server[2]);
    }
    if (error !== undefined) {
        attributes["error.type"] = (error instanceof KvError && error.reason) || "_OTHER";
    }
    return attributes;
}
