// Hooks for logging, metrics and tracing. The module example.com/kv/kvotel connects them to OpenTelemetry.

package kv

import (
	"context"
	"encoding/binary"
	"log/slog"
	"time"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/pb"
)

// Hook observes each request, including each page of a scan and background lease renewals, but not watches. It runs on
// the requesting goroutine with the call's context, before the first attempt. The client sends the returned trace
// context to the node, and calls finish, unless it is nil, after the last attempt.
type Hook func(ctx context.Context, request RequestInfo) (trace TraceContext, finish func(RequestResult))

// RequestInfo describes a request. It holds no keys or values.
type RequestInfo struct {
	// Operation is the call's name in the protocol, such as "get", "put" or "batch_write".
	Operation string
	Keyspace  string
}

// RequestResult describes a finished request.
type RequestResult struct {
	// Duration includes all retries.
	Duration time.Duration
	Attempts int
	// Err is nil or an [*Error].
	Err error
}

// TraceContext holds the fields of a W3C traceparent. The zero value is not sent.
type TraceContext struct {
	TraceID [16]byte
	SpanID  [8]byte
	// Sampled makes nodes export their spans of the request.
	Sampled bool
}

func (t TraceContext) message() *pb.TraceContext {
	if t.TraceID == [16]byte{} {
		return nil
	}
	return &pb.TraceContext{
		TraceHigh: binary.BigEndian.Uint64(t.TraceID[:8]),
		TraceLow:  binary.BigEndian.Uint64(t.TraceID[8:]),
		SpanId:    binary.BigEndian.Uint64(t.SpanID[:]),
		Sampled:   t.Sampled,
	}
}

// WithLogger logs failed attempts at the Debug level, interrupted watches at Info, and failed background work, such as
// a lease renewal, at Warn. By default, the client logs nothing.
func WithLogger(logger *slog.Logger) Option {
	return func(s *settings) error {
		if logger == nil {
			return invalid("logger", "is nil")
		}
		s.Logger = logger
		return nil
	}
}

// WithHook adds a hook. If several hooks return a trace context, the last one is sent.
func WithHook(hook Hook) Option {
	return func(s *settings) error {
		if hook == nil {
			return invalid("hook", "is nil")
		}
		s.Hooks = append(s.Hooks, hook.start)
		return nil
	}
}

func (h Hook) start(ctx context.Context, operation, keyspace string) (*pb.TraceContext, func(int, *execute.Failure)) {
	trace, finish := h(ctx, RequestInfo{operation, keyspace})
	began := time.Now()
	return trace.message(), func(attempts int, failure *execute.Failure) {
		result := RequestResult{Duration: time.Since(began), Attempts: attempts}
		if failure != nil {
			result.Err = failed(failure)
		}
		if finish != nil {
			finish(result)
		}
	}
}
