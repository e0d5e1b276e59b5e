package main

import (
	"context"
	"log"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// The objects that are written and watched during a deletion.
const probeKeys = 100

// fillBeside directs the load to new objects outside its prefix.
func (l *load) fillBeside(keys int) {
	l.prefix, l.keys = "beside"+l.prefix, keys
	l.fill()
}

// deleteAll reports the latencies of the puts and events of other objects. A failed deletion is a result.
func (l *load) deleteAll() result {
	l.fill()
	prefix, objects := l.prefix, int64(l.keys)
	l.fillBeside(probeKeys)
	var seconds float64
	l.during = func() {
		ctx, cancel := context.WithTimeout(context.Background(), longTimeout)
		defer cancel()
		start := time.Now()
		response, err := l.connection(0).Delete(ctx, prefix, clientv3.WithPrefix())
		if err != nil {
			log.Printf("the deletion failed after %v: %v", time.Since(start), err)
			return
		}
		seconds = time.Since(start).Seconds()
		if response.Deleted != objects {
			log.Fatalf("%d of %d objects were deleted", response.Deleted, objects)
		}
		// The other servers apply the deletion later.
		time.Sleep(l.warmUp)
	}
	// One watch on each server.
	var watches []*watch
	for range l.connections {
		watches = append(watches, &watch{prefix: l.prefix, end: l.keys})
	}
	measured, events := l.driveWatched(l.metadata(), watches, l.putRandom)
	if seconds > 0 {
		if left := read(l.connection(0), prefix, clientv3.WithPrefix(), clientv3.WithCountOnly()).Count; left > 0 {
			log.Fatalf("%d objects remain after their deletion", left)
		}
	}
	measured.DeletionSeconds, measured.EventMax = seconds, events.Max
	return measured
}

// resume counts each watch as one operation, which lasts from the start of all watches until its one event.
func (l *load) resume() result {
	revision := l.revision(l.connection(0)) + 1
	l.fill()
	l.fillBeside(l.watches)
	time.Sleep(l.warmUp)
	ctx, cancel := context.WithTimeout(clientv3.WithRequireLeader(context.Background()), longTimeout)
	defer cancel()
	var delays recorder
	return l.measure(&delays, func() {
		start := time.Now()
		var watchers sync.WaitGroup
		for index := range l.watches {
			watchers.Go(func() {
				key := l.key(index)
				response := <-l.connection(index).Watch(ctx, key, clientv3.WithRev(revision))
				if len(response.Events) == 0 || string(response.Events[0].Kv.Key) != key {
					log.Fatalf("the watch of %s did not get its event: %v", key, response.Err())
				}
				must(checkObject(response.Events[0].Kv))
				delays.record(start, nil)
			})
		}
		watchers.Wait()
	})
}
