// Watches that share a stream.

package kv_test

import (
	"context"
	"fmt"
	"runtime"
	"strconv"
	"sync/atomic"
	"testing"

	"example.com/kv"
	"example.com/kv/internal/pb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
)

func TestAWatchEndsWithoutTheOthersOfItsStream(t *testing.T) {
	n := startNode(t, "ours")
	client := connect(t, endpoints(n))
	closed, closedAtNode := must(client.Watch(t.Context(), kv.All())), await(t, n.watches)
	failing, failingAtNode := must(client.Keyspace("other").Watch(t.Context(), kv.All())), await(t, n.watches)
	running, runningAtNode := must(client.Watch(t.Context(), kv.All())), await(t, n.watches)
	closed.Close()
	await(t, closedAtNode.stopped)
	failingAtNode.tell <- ended(codes.OutOfRange, "POSITION_COLLECTED")
	fails(t, errorOf(failing.Next(t.Context())), kv.ErrPositionCollected, kv.NotApplied)
	oversized := kv.Key(string(make([]byte, 8<<20)))
	fails(t, errorOf(client.Watch(t.Context(), oversized)), kv.ErrInvalidRequest, kv.NotApplied)
	runningAtNode.changes(false, 5)
	equal(t, await(t, next(t, running)), "1 at 5")
	equal(t, n.watchStreams.Load(), 1)
}

func TestAnUnreadWatchIsSuspendedAfterAWholeCommitAndResumesWhenItIsRead(t *testing.T) {
	n := startNode(t, "ours")
	client := connect(t, endpoints(n))
	unread, unreadAtNode := must(client.Watch(t.Context(), kv.All())), await(t, n.watches)
	read, readAtNode := must(client.Watch(t.Context(), kv.All())), await(t, n.watches)
	large := &pb.KeyChange{Entry: &pb.KeyValue{Value: make([]byte, 4<<20), CommitTimestamp: 5}, Place: 5}
	unreadAtNode.tell <- &pb.WatchResponse{Response: &pb.WatchResponse_Changes{Changes: &pb.WatchChanges{Changes: []*pb.KeyChange{large}, GoesOn: true}}}
	unreadAtNode.changes(false, 5)
	unreadAtNode.changes(false, 6)
	await(t, unreadAtNode.stopped)
	readAtNode.changes(false, 7)
	equal(t, await(t, next(t, read)), "1 at 7")

	equal(t, await(t, next(t, unread)), "2 at 5")
	equal(t, len(n.watches), 0)
	following := next(t, unread)
	resumed := await(t, n.watches)
	equal(t, resumed.GetAfter()[0].GetPlace(), 5)
	resumed.changes(false, 6)
	equal(t, await(t, following), "1 at 6")
	equal(t, n.watchStreams.Load(), 1)
}

func TestWatchesResumeOnANewStreamWhenTheirTokenIsRevoked(t *testing.T) {
	var token atomic.Int64
	token.Store(1)
	n := startNode(t, "ours")
	client := connect(t, endpoints(n), kv.WithTokenProvider(func(context.Context) (string, error) { return fmt.Sprint(token.Load()), nil }))
	watcher, first := must(client.Watch(t.Context(), kv.All())), await(t, n.watches)
	must(client.Watch(t.Context(), kv.All()))
	await(t, n.watches)
	token.Store(2)
	n.revoked.Store(1)
	first.tell <- ended(codes.Unauthenticated, "UNAUTHENTICATED")
	commit := next(t, watcher)
	await(t, n.watches).changes(false, 5)
	equal(t, await(t, commit), "1 at 5")
}

func TestWatchesBeyondTheLimitOfAStreamGetAnother(t *testing.T) {
	n := startNode(t, "ours")
	client := connect(t, endpoints(n))
	for range 16_000 {
		must(client.Watch(t.Context(), kv.All()))
		<-n.watches
	}
	equal(t, n.watchStreams.Load(), 1)
	must(client.Watch(t.Context(), kv.All()))
	equal(t, n.watchStreams.Load(), 2)
}

func TestOneClientHolds10000WatchesOfWhichSomeAreUnread(t *testing.T) {
	const watches, largeValues = 10_000, 20
	client, ctx := startRealNode(t), t.Context()
	before := runtime.NumGoroutine()
	flooded := must(client.Watch(ctx, kv.Key("flood")))
	watchers := make([]*kv.Watcher, watches)
	var starting errgroup.Group
	starting.SetLimit(64)
	for i := range watchers {
		starting.Go(func() (err error) {
			watchers[i], err = client.Watch(ctx, kv.Key("{user}"+strconv.Itoa(i)))
			return err
		})
	}
	succeeds(t, starting.Wait())
	eventually(t, func() bool { return runtime.NumGoroutine() < before+20 })

	var versions []kv.Version
	for range largeValues {
		versions = append(versions, must(client.Put(ctx, "flood", make([]byte, 512<<10))))
	}
	for first := 0; first < watches; first += 1000 {
		var puts []kv.Step
		for i := first; i < first+1000; i++ {
			puts = append(puts, kv.Put("{user}"+strconv.Itoa(i), nil))
		}
		must(client.Batch(ctx, puts...))
	}
	for i := 0; i < watches; i += 2 {
		equal(t, must(watchers[i].Next(ctx)).Events[0].Key, "{user}"+strconv.Itoa(i))
	}
	for _, version := range versions {
		equal(t, must(flooded.Next(ctx)).Events[0].Version, version)
	}
}
