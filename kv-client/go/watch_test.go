// Watches, against nodes that break where the test says.

package kv_test

import (
	"context"
	"fmt"
	"testing"
	"time"

	"example.com/kv"
	"google.golang.org/grpc/codes"
)

// next says how many events the next commit has, and at which version.
func next(t *testing.T, watcher *kv.Watcher) <-chan string {
	told := make(chan string, 1)
	go func() {
		if commit, err := watcher.Next(t.Context()); err != nil {
			told <- err.Error()
		} else {
			told <- fmt.Sprint(len(commit.Events), " at ", commit.Events[0].Version)
		}
	}()
	return told
}

func TestAWatchGoesOnAfterItsLastWholeCommit(t *testing.T) {
	n := startNode(t, "ours")
	watcher := must(connect(t, endpoints(n)).Watch(t.Context(), kv.All()))
	first := await(t, n.watches)
	first.changes(false, 5)
	first.changes(true, 6, 6)
	close(first.tell)
	equal(t, await(t, next(t, watcher)), "1 at 5")
	whole := next(t, watcher)
	second := await(t, n.watches)
	equal(t, second.GetAfter()[0].GetPlace(), 5)
	second.changes(true, 6, 6)
	second.changes(false, 6)
	equal(t, await(t, whole), "3 at 6")
}

func TestAWatchGoesOnHoweverBrieflyItsCallerWaits(t *testing.T) {
	n := startNode(t, "ours")
	watcher := must(connect(t, endpoints(n)).Watch(t.Context(), kv.All()))
	close(await(t, n.watches).tell)
	eventually(t, func() bool {
		if len(n.watches) > 0 {
			(<-n.watches).changes(false, 5)
		}
		brief, cancel := context.WithTimeout(t.Context(), 5*time.Millisecond)
		defer cancel()
		return errorOf(watcher.Next(brief)) == nil
	})
}

func TestThePositionOfAWatchIsThatOfWhatItsCallerHasTaken(t *testing.T) {
	n := startNode(t, "ours")
	client := connect(t, endpoints(n))
	watcher := must(client.Watch(t.Context(), kv.All()))
	await(t, n.watches).changes(false, 5, 5, 7)
	equal(t, await(t, next(t, watcher)), "2 at 5")
	must(client.Watch(t.Context(), kv.All(), kv.After(watcher.Position())))
	equal(t, await(t, n.watches).GetAfter()[0].GetPlace(), 5)
}

func TestAWriteComesAfterWhatAWatchHasTold(t *testing.T) {
	n := startNode(t, "ours")
	client := connect(t, endpoints(n))
	watcher := must(client.Watch(t.Context(), kv.All()))
	await(t, n.watches).changes(false, 9)
	await(t, next(t, watcher))
	must(client.Put(t.Context(), "a", nil))
	equal(t, n.seen.Load(), 9)
}

func TestAWatchLeavesANodeThatHasFallenSilent(t *testing.T) {
	one, other := startNode(t, "ours"), startNode(t, "ours")
	client := connect(t, endpoints(one, other), kv.WithKeepalive(20*time.Millisecond, time.Second))
	watcher := must(client.Watch(t.Context(), kv.All()))
	if len(one.watches) == 0 {
		one, other = other, one
	}
	one.silent.Store(true)
	told := next(t, watcher)
	// On a busy machine the other node may seem silent too, and is asked again.
	eventually(t, func() bool {
		if len(other.watches) > 0 {
			(<-other.watches).changes(false, 5)
		}
		return len(told) > 0
	})
	equal(t, <-told, "1 at 5")
}

func TestAWatchLosesNothingToAContextThatEndsAndItsLoopEndsWithClose(t *testing.T) {
	n := startNode(t, "ours")
	starting, cancel := context.WithCancel(t.Context())
	watcher := must(connect(t, endpoints(n)).Watch(starting, kv.All()))
	cancel()
	brief, cancel := context.WithTimeout(t.Context(), time.Millisecond)
	defer cancel()
	fails(t, errorOf(watcher.Next(brief)), kv.ErrDeadlineExceeded, kv.NotApplied)
	await(t, n.watches).changes(false, 5)
	commits := 0
	for _, err := range watcher.Commits(t.Context()) {
		succeeds(t, err)
		commits++
		go watcher.Close()
	}
	equal(t, commits, 1)
	fails(t, errorOf(watcher.Next(t.Context())), kv.ErrClosed, kv.NotApplied)
}

func TestAWatchEndsWithAnErrorWhenItsPositionIsCollectedOrItsClientClosed(t *testing.T) {
	n := startNode(t, "ours")
	client := connect(t, endpoints(n))
	collected := must(client.Watch(t.Context(), kv.All()))
	await(t, n.watches).tell <- ended(codes.OutOfRange, "POSITION_COLLECTED")
	for range 2 {
		fails(t, errorOf(collected.Next(t.Context())), kv.ErrPositionCollected, kv.NotApplied)
	}
	watcher := must(client.Watch(t.Context(), kv.All()))
	loop := begin(func() (err error) {
		for _, err = range watcher.Commits(t.Context()) {
			continue
		}
		return err
	})
	client.Close()
	fails(t, await(t, loop), kv.ErrClosed, kv.NotApplied)
}
