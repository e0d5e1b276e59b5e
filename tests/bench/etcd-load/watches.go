package main

import (
	"context"
	"fmt"
	"log"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const eventPollInterval = 5 * time.Millisecond

// A history verifies the events of one watch on keys that exist.
//
// The prev_kv of each event must be the last version that the watch saw of that key. So a watch has missed no event if
// it also ends with the last version of each key.
type history struct {
	revisions map[string]int64
	last      int64
}

func (h *history) add(current, previous *mvccpb.KeyValue) error {
	if current.ModRevision <= h.last {
		return fmt.Errorf("the event of revision %d arrived after revision %d", current.ModRevision, h.last)
	}
	if seen := h.revisions[string(current.Key)]; previous == nil || previous.ModRevision != seen {
		return fmt.Errorf("%s was last seen at revision %d, but its prev_kv has %d", current.Key, seen, previous.GetModRevision())
	}
	h.revisions[string(current.Key)], h.last = current.ModRevision, current.ModRevision
	if err := checkObject(previous); err != nil {
		return err
	}
	return checkObject(current)
}

// A watch counts the verified events of the keys with the indexes from first to before end.
type watch struct {
	prefix     string
	first, end int
	events     atomic.Int64
}

// openWatch returns once the server has created the watch.
func (l *load) openWatch(index int, prefix string) clientv3.WatchChan {
	timeout := time.AfterFunc(requestTimeout, func() { log.Fatalf("the watch of %s was not created in time", prefix) })
	defer timeout.Stop()
	ctx := clientv3.WithRequireLeader(context.Background())
	responses := l.connection(index).Watch(ctx, prefix, clientv3.WithPrefix(), clientv3.WithPrevKV(), clientv3.WithCreatedNotify())
	if response := <-responses; !response.Created || response.Err() != nil {
		log.Fatalf("cannot watch %s: %v", prefix, response.Err())
	}
	return responses
}

// driveWatched drives writes to the objects, and waits until each watch has had one event per new version of its keys.
func (l *load) driveWatched(before []*mvccpb.KeyValue, watches []*watch, write operation) (writes, events result) {
	// A watch starts at its server's revision. A linearizable read waits until that server has applied the fill.
	for _, connection := range l.connections {
		l.revision(connection)
	}
	var delays recorder
	streams := make([]clientv3.WatchChan, len(watches))
	for index, w := range watches {
		streams[index] = l.openWatch(index, w.prefix)
	}
	warm := time.Now().Add(l.warmUp)
	for index, w := range watches {
		seen := history{revisions: map[string]int64{}}
		for _, object := range before[w.first:w.end] {
			seen.revisions[string(object.Key)] = object.ModRevision
		}
		go func() {
			for response := range streams[index] {
				must(response.Err())
				for _, event := range response.Events {
					must(seen.add(event.Kv, event.PrevKv))
					if sent := createdAt(event.Kv.Value); sent.After(warm) {
						delays.record(sent, nil)
					}
					w.events.Add(1)
				}
			}
		}()
	}
	var acknowledged atomic.Int64
	writes = l.drive(func(ctx context.Context, client int, start time.Time) error {
		err := write(ctx, client, start)
		if err == nil {
			acknowledged.Add(1)
		}
		return err
	})
	after := l.metadata()
	if stored := versions(after) - versions(before); stored < acknowledged.Load() {
		log.Fatalf("%d writes were acknowledged, but only %d are stored", acknowledged.Load(), stored)
	}
	deadline := time.Now().Add(requestTimeout)
	for _, w := range watches {
		expected := versions(after[w.first:w.end]) - versions(before[w.first:w.end])
		for w.events.Load() != expected {
			if time.Now().After(deadline) {
				log.Fatalf("the watch of %s got %d of %d events", w.prefix, w.events.Load(), expected)
			}
			time.Sleep(eventPollInterval)
		}
		writes.Events += expected
	}
	return writes, summarize(delays.snapshot(), l.duration)
}

func versions(objects []*mvccpb.KeyValue) (sum int64) {
	for _, object := range objects {
		sum += object.Version
	}
	return sum
}
