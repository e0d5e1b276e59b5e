// Range calls against failing and older nodes, keyspace handles, and hooks.

package kv_test

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"

	"example.com/kv"
	"example.com/kv/internal/pb"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
)

func refusal(reason string) *pb.PipelineReply {
	return &pb.PipelineReply{Response: &pb.PipelineReply_Failure{Failure: failure(codes.FailedPrecondition, reason)}}
}

func TestClosingAKeyspaceHandleLeavesItsParentAndSiblingsOpen(t *testing.T) {
	client := connect(t, endpoints(startNode(t, "ours")))
	sibling := client.Keyspace("sibling")
	client.Keyspace("other").Close()
	client.Keyspace("").Close()
	succeeds(t, errorOf(client.Get(t.Context(), "a")))
	succeeds(t, errorOf(sibling.Get(t.Context(), "a")))
	client.Close()
	fails(t, errorOf(sibling.Get(t.Context(), "a")), kv.ErrClosed, kv.NotApplied)
}

func TestARangeDeletionThatFailsMidwayReportsItsProgress(t *testing.T) {
	n := startNode(t, "ours")
	client := connect(t, endpoints(n))
	for outcome, options := range map[kv.Outcome][]kv.DeleteOption{kv.Unknown: nil, kv.NotApplied: {kv.DryRun()}} {
		for _, step := range []*pb.DeleteRangeResponse{{Deleted: 3, CommitTimestamp: 7, Cursor: []byte("c")}, {Cursor: []byte("d")}} {
			n.scripted <- &pb.PipelineReply{Response: &pb.PipelineReply_DeleteRange{DeleteRange: step}}
		}
		n.scripted <- refusal("PERMISSION_DENIED")
		result, err := client.DeletePrefix(t.Context(), "a", options...)
		fails(t, err, kv.ErrPermissionDenied, outcome)
		equal(t, result, kv.RangeDeleted{Deleted: 3, Version: 7})
		equal(t, string(n.lastCall.Load().GetDeleteRange().GetCursor()), "d")
	}
}

func TestAViolatedBoundReportsAllAttempts(t *testing.T) {
	n := startNode(t, "ours")
	n.scripted <- refusal("NO_LEADER")
	refused := &pb.BatchWriteResponse{BoundViolation: &pb.BoundViolation{}}
	n.scripted <- &pb.PipelineReply{Response: &pb.PipelineReply_BatchWrite{BatchWrite: refused}}
	_, err := connect(t, endpoints(n)).Batch(t.Context(), kv.Add("a", -1, kv.AtLeast(0)))
	fails(t, err, kv.ErrOutOfBounds, kv.NotApplied)
	failure, _ := errors.AsType[*kv.Error](err)
	equal(t, failure.Attempts, 2)
}

func TestOptionsThatAnOlderNodeIgnoresGiveNoWrongResult(t *testing.T) {
	n := startNode(t, "ours")
	client := connect(t, endpoints(n))
	for range 2 {
		page := &pb.ScanResponse{Entries: []*pb.KeyValue{{Key: []byte("a")}, {Key: []byte("b")}}}
		n.scripted <- &pb.PipelineReply{Response: &pb.PipelineReply_Scan{Scan: page}}
	}
	equal(t, must(client.Count(t.Context(), kv.All())), 2)
	var errs []error
	for _, err := range client.Scan(t.Context(), kv.All(), kv.Reverse()) {
		errs = append(errs, err)
	}
	fails(t, errs[0], kv.ErrRefused, kv.NotApplied)
	for _, confirmed := range []bool{true, false} {
		page := &pb.ScanResponse{Count: new(uint64(1)), Cursor: []byte("c"), UserKeysOnly: confirmed}
		n.scripted <- &pb.PipelineReply{Response: &pb.PipelineReply_Scan{Scan: page}}
	}
	fails(t, errorOf(client.CountWith(t.Context(), kv.All(), kv.UserKeysOnly())), kv.ErrRefused, kv.NotApplied)
	equal(t, len(n.scripted), 0)
	n.ignoresAfterTimestamp.Store(true)
	fails(t, errorOf(client.Watch(t.Context(), kv.All(), kv.AfterVersion(9))), kv.ErrRefused, kv.NotApplied)
}

func TestAWatchAfterAVersionResumesByItsPosition(t *testing.T) {
	n := startNode(t, "ours")
	watcher := must(connect(t, endpoints(n)).Watch(t.Context(), kv.All(), kv.AfterVersion(9)))
	first := await(t, n.watches)
	equal(t, first.GetAfterTimestamp(), 9)
	close(first.tell)
	next(t, watcher)
	second := await(t, n.watches)
	equal(t, second.GetAfterTimestamp(), 0)
	equal(t, len(second.GetAfter()), 1)
}

func TestHooksSeeEachRequestOnceAndSetItsTraceContext(t *testing.T) {
	var log strings.Builder
	var results []kv.RequestResult
	tracing := func(ctx context.Context, request kv.RequestInfo) (kv.TraceContext, func(kv.RequestResult)) {
		equal(t, ctx, t.Context())
		equal(t, request, kv.RequestInfo{Operation: "put", Keyspace: "default"})
		return kv.TraceContext{TraceID: [16]byte{7: 1, 15: 2}, SpanID: [8]byte{7: 3}, Sampled: true}, nil
	}
	measuring := func(context.Context, kv.RequestInfo) (kv.TraceContext, func(kv.RequestResult)) {
		return kv.TraceContext{}, func(result kv.RequestResult) { results = append(results, result) }
	}
	logger := slog.New(slog.NewTextHandler(&log, &slog.HandlerOptions{Level: slog.LevelDebug}))
	n := startNode(t, "ours")
	client := connect(t, endpoints(n), kv.WithHook(tracing), kv.WithHook(measuring), kv.WithLogger(logger))

	n.scripted <- refusal("OVERLOADED")
	must(client.Put(t.Context(), "a", nil))
	sent := n.lastCall.Load().GetPut().GetHeader().GetTrace()
	equal(t, proto.Equal(sent, &pb.TraceContext{TraceHigh: 1, TraceLow: 2, SpanId: 3, Sampled: true}), true)
	equal(t, strings.Count(log.String(), "operation=put keyspace=default attempt=1"), 1)
	n.scripted <- refusal("KEYSPACE_NOT_FOUND")
	fails(t, errorOf(client.Put(t.Context(), "a", nil)), kv.ErrKeyspaceNotFound, kv.NotApplied)

	equal(t, len(results), 2)
	equal(t, results[0].Attempts, 2)
	succeeds(t, results[0].Err)
	fails(t, results[1].Err, kv.ErrKeyspaceNotFound, kv.NotApplied)
}
