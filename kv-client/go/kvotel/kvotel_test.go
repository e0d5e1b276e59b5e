// The hook with the OpenTelemetry SDK. Package kv tests that a hook's trace context reaches the node.

package kvotel_test

import (
	"testing"
	"time"

	"example.com/kv"
	"example.com/kv/kvotel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
)

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func TestARequestBecomesAChildSpanAndADuration(t *testing.T) {
	const common = "db.namespace=orders,db.operation.name=put,db.system.name=kv"
	for _, want := range []struct {
		err        error
		status     trace.Status
		attributes string
	}{
		{nil, trace.Status{}, common},
		{&kv.Error{Reason: kv.ErrRefused, Message: "a key"}, trace.Status{Code: codes.Error, Description: "REFUSED"}, common + ",error.type=REFUSED"},
	} {
		spans := tracetest.NewSpanRecorder()
		tracers := trace.NewTracerProvider(trace.WithSpanProcessor(spans))
		reader := metric.NewManualReader()
		hook := kvotel.Hook(tracers, metric.NewMeterProvider(metric.WithReader(reader)))
		ctx, parent := tracers.Tracer("test").Start(t.Context(), "parent")

		sent, finish := hook(ctx, kv.RequestInfo{Operation: "put", Keyspace: "orders"})
		finish(kv.RequestResult{Duration: 250 * time.Millisecond, Attempts: 2, Err: want.err})

		span := spans.Ended()[0]
		equal(t, span.Name(), "put orders")
		equal(t, span.Status(), want.status)
		equal(t, span.Parent().SpanID(), parent.SpanContext().SpanID())
		equal(t, sent, kv.TraceContext{TraceID: parent.SpanContext().TraceID(), SpanID: span.SpanContext().SpanID(), Sampled: true})
		attributes := attribute.NewSet(span.Attributes()...)
		equal(t, attributes.Encoded(attribute.DefaultEncoder()), want.attributes+",kv.attempts=2")

		var collected metricdata.ResourceMetrics
		equal(t, reader.Collect(ctx, &collected), nil)
		durations := collected.ScopeMetrics[0].Metrics[0]
		equal(t, durations.Name, "db.client.operation.duration")
		point := durations.Data.(metricdata.Histogram[float64]).DataPoints[0]
		equal(t, point.Sum, 0.25)
		equal(t, point.Attributes.Encoded(attribute.DefaultEncoder()), want.attributes)
	}
}
