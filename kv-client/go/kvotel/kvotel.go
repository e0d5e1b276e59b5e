// Package kvotel reports a kv client's requests to OpenTelemetry. It is a separate module, so that other programs do
// not depend on OpenTelemetry.
package kvotel

import (
	"cmp"
	"context"
	"errors"

	"example.com/kv"
	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/trace"
)

const scope = "example.com/kv/kvotel"

// Hook returns a hook for [kv.WithHook]. For each request, it starts a client span below the span of the call's
// context, makes that span the parent of the node's spans, and records the histogram db.client.operation.duration.
func Hook(tracers trace.TracerProvider, meters metric.MeterProvider) kv.Hook {
	tracer := tracers.Tracer(scope, trace.WithInstrumentationVersion(kv.LibraryVersion))
	durations, err := meters.Meter(scope, metric.WithInstrumentationVersion(kv.LibraryVersion)).Float64Histogram(
		"db.client.operation.duration",
		metric.WithUnit("s"),
		metric.WithDescription("The duration of requests, including retries."),
		metric.WithExplicitBucketBoundaries(0.001, 0.005, 0.01, 0.05, 0.1, 0.5, 1, 5, 10),
	)
	if err != nil {
		otel.Handle(err)
	}
	return func(ctx context.Context, request kv.RequestInfo) (kv.TraceContext, func(kv.RequestResult)) {
		attributes := []attribute.KeyValue{
			attribute.String("db.system.name", "kv"),
			attribute.String("db.namespace", request.Keyspace),
			attribute.String("db.operation.name", request.Operation),
		}
		name := request.Operation + " " + request.Keyspace
		ctx, span := tracer.Start(ctx, name, trace.WithSpanKind(trace.SpanKindClient), trace.WithAttributes(attributes...))
		finish := func(result kv.RequestResult) {
			if failure, ok := errors.AsType[*kv.Error](result.Err); ok {
				// The message is omitted, because it may quote a key.
				reason := cmp.Or(string(failure.Reason), "_OTHER")
				errorType := attribute.String("error.type", reason)
				attributes = append(attributes, errorType)
				span.SetAttributes(errorType)
				span.SetStatus(codes.Error, reason)
			}
			span.SetAttributes(attribute.Int("kv.attempts", result.Attempts))
			span.End()
			durations.Record(ctx, result.Duration.Seconds(), metric.WithAttributes(attributes...))
		}
		own := span.SpanContext()
		return kv.TraceContext{TraceID: own.TraceID(), SpanID: own.SpanID(), Sampled: own.IsSampled()}, finish
	}
}
