// When a write is sent again, and under which sequence.

package kv_test

import (
	"context"
	"log/slog"
	"sync/atomic"
	"testing"
	"time"

	"example.com/kv"
	"example.com/kv/internal/execute"
	"example.com/kv/internal/fault"
	"example.com/kv/internal/pb"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/anypb"
)

// failedReply returns a reply whose outcome is unknown if the reason is OUTCOME_UNKNOWN, and otherwise not applied.
func failedReply(reason string) *pb.PipelineReply {
	refused := failure(codes.Unavailable, reason)
	if reason == fault.OutcomeUnknown {
		refused.Details = []*anypb.Any{must(anypb.New(&errdetails.ErrorInfo{Reason: reason, Domain: "kv.v1"}))}
	}
	return &pb.PipelineReply{Response: &pb.PipelineReply_Failure{Failure: refused}}
}

func lastHeader(n *node) *pb.RequestHeader {
	call := n.lastCall.Load().ProtoReflect()
	request := call.Get(call.WhichOneof(call.Descriptor().Oneofs().ByName("request"))).Message()
	return request.Get(request.Descriptor().Fields().ByName("header")).Message().Interface().(*pb.RequestHeader)
}

// suspender imitates a machine that is suspended for 40 s whenever the client logs a failed attempt.
type suspender struct {
	slog.Handler
	suspended atomic.Int64
}

func (*suspender) Enabled(context.Context, slog.Level) bool { return true }

func (s *suspender) Handle(_ context.Context, record slog.Record) error {
	if record.Message == "kv: an attempt failed" {
		s.suspended.Add(int64(40 * time.Second))
	}
	return nil
}

func (s *suspender) now() time.Time {
	return time.Now().Add(time.Duration(s.suspended.Load()))
}

func TestTheTimeOfASuspendedMachineCountsOnceAWriteMayHaveBeenApplied(t *testing.T) {
	const unknown, noLeader = fault.OutcomeUnknown, fault.NoLeader
	for name, test := range map[string]struct {
		kind     execute.Kind
		failures []string
		succeeds bool
	}{
		"within the window":     {execute.Write, []string{unknown}, true},
		"after the window":      {execute.Write, []string{unknown, noLeader}, false},
		"certainly not applied": {execute.Write, []string{noLeader, noLeader, unknown}, true},
		"a new sequence":        {execute.Write, []string{unknown, "YIELDED", unknown}, true},
		"a read":                {execute.Read, []string{unknown, unknown}, true},
	} {
		t.Run(name, func(t *testing.T) {
			n, clock := startNode(t, "ours"), &suspender{Handler: slog.DiscardHandler}
			for _, reason := range test.failures {
				n.scripted <- failedReply(reason)
			}
			options := execute.Options{Endpoints: endpoints(n), Logger: slog.New(clock), WallClock: clock.now}
			options.Timeout, options.AttemptTimeout, options.ConnectTimeout = patience, patience, patience
			options.PingAfter, options.PingTimeout = patience, patience
			core := execute.NewCore(options)
			t.Cleanup(core.Pool.Close)
			put := func(header *pb.RequestHeader) *pb.PipelineCall {
				return &pb.PipelineCall{Request: &pb.PipelineCall_Put{Put: &pb.PutRequest{Header: header}}}
			}
			_, failed := core.Keyspace(execute.DefaultKeyspace).Execute(t.Context(), test.kind, execute.Target{Key: "k"}, put)
			equal(t, failed == nil, test.succeeds)
			if failed != nil {
				equal(t, failed.Reason, fault.DeadlineExceeded)
				equal(t, failed.MayBeApplied, true)
				equal(t, lastHeader(n).GetTimeoutMs() <= 20_000, true)
			}
		})
	}
}

func TestEveryKindOfWriteTakesANewSequenceAfterItYields(t *testing.T) {
	ctx := t.Context()
	for name, write := range map[string]func(*kv.Client) error{
		"put":             func(c *kv.Client) error { return errorOf(c.Put(ctx, "k", nil)) },
		"delete":          func(c *kv.Client) error { return errorOf(c.Delete(ctx, "k")) },
		"increment":       func(c *kv.Client) error { return errorOf(c.Increment(ctx, "k", 1)) },
		"compare and set": func(c *kv.Client) error { return errorOf(c.CompareAndSet(ctx, kv.IfAbsent("k"), nil)) },
		"batch":           func(c *kv.Client) error { return errorOf(c.Batch(ctx, kv.Put("k", nil))) },
		"range deletion":  func(c *kv.Client) error { return errorOf(c.DeletePrefix(ctx, "k")) },
		"snapshot":        func(c *kv.Client) error { return errorOf(c.Snapshot(ctx, time.Minute)) },
	} {
		t.Run(name, func(t *testing.T) {
			n := startNode(t, "ours")
			for _, reason := range []string{fault.OutcomeUnknown, "YIELDED", fault.InvalidRequest} {
				n.scripted <- failedReply(reason)
			}
			fails(t, write(connect(t, endpoints(n))), kv.ErrInvalidRequest, kv.NotApplied)
			equal(t, lastHeader(n).GetSession().GetSequence(), 2)
		})
	}
}
