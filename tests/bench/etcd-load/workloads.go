package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"sync"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	fillClients    = 6
	fillRetryDelay = 200 * time.Millisecond
)

// Each key has one writer, so a conflict can only follow a request with an unknown outcome.
var errConflict = errors.New("the object has another revision")

// fill retries failed transactions, and counts them as errors.
func (l *load) fill() result {
	var latencies recorder
	return l.measure(&latencies, func() {
		var clients sync.WaitGroup
		for client := range fillClients {
			clients.Go(func() {
				for first := client * l.batch; first < l.keys; first += fillClients * l.batch {
					must(withTimeout(func(ctx context.Context) error { return l.putBatch(ctx, client, first, &latencies) }))
				}
			})
		}
		clients.Wait()
	})
}

func (l *load) putBatch(ctx context.Context, client, first int, latencies *recorder) error {
	var puts []clientv3.Op
	for index := first; index < min(first+l.batch, l.keys); index++ {
		key := l.key(index)
		puts = append(puts, clientv3.OpPut(key, l.value(key, time.Now())))
	}
	for {
		start := time.Now()
		_, err := l.connection(client).Txn(ctx).Then(puts...).Commit()
		latencies.record(start, err)
		if err == nil || ctx.Err() != nil {
			return err
		}
		time.Sleep(fillRetryDelay)
	}
}

func (l *load) putRandom(ctx context.Context, client int, start time.Time) error {
	key := l.key(rand.IntN(l.keys))
	_, err := l.connection(client).Put(ctx, key, l.value(key, start))
	return err
}

func (l *load) put() result {
	return l.drive(l.putRandom)
}

func (l *load) get() result {
	l.fill()
	return l.drive(func(ctx context.Context, client int, _ time.Time) error {
		key := l.key(rand.IntN(l.keys))
		response, err := l.connection(client).Get(ctx, key)
		if err != nil {
			return err
		}
		if len(response.Kvs) != 1 || string(response.Kvs[0].Key) != key {
			log.Fatalf("a get did not return %s", key)
		}
		must(checkObject(response.Kvs[0]))
		return nil
	})
}

func (l *load) update() result {
	if l.keys < l.clients {
		log.Fatal("each client updates its own keys, so -keys must be at least -clients")
	}
	l.fill()
	objects := l.metadata()
	revisions := make([]int64, l.keys)
	for index, object := range objects {
		revisions[index] = object.ModRevision
	}
	var watches []*watch
	for range l.watches {
		watches = append(watches, &watch{prefix: l.prefix, end: l.keys})
	}
	writes, events := l.driveWatched(objects, watches, func(ctx context.Context, client int, start time.Time) error {
		index := rand.IntN(l.keys/l.clients)*l.clients + client
		key := l.key(index)
		response, err := l.connection(client).Txn(ctx).
			If(clientv3.Compare(clientv3.ModRevision(key), "=", revisions[index])).
			Then(clientv3.OpPut(key, l.value(key, start))).
			Else(clientv3.OpGet(key)).
			Commit()
		if err != nil {
			return err
		}
		if !response.Succeeded {
			revisions[index] = response.Responses[0].GetResponseRange().Kvs[0].ModRevision
			return errConflict
		}
		revisions[index] = response.Header.Revision
		return nil
	})
	writes.EventP99, writes.Compactions = events.P99, l.compactions.Load()
	return writes
}

// events counts the puts, and reports the latencies of their events.
func (l *load) events() result {
	l.fill()
	var watches []*watch
	for index := range l.watches {
		key := index % l.keys
		watches = append(watches, &watch{prefix: l.key(key), first: key, end: key + 1})
	}
	measured, events := l.driveWatched(l.metadata(), watches, l.putRandom)
	measured.P50, measured.P99, measured.Max = events.P50, events.P99, events.Max
	return measured
}

func (l *load) hold() result {
	for index := range l.watches {
		responses := l.openWatch(index, l.prefix)
		go func() {
			response := <-responses
			log.Fatalf("an idle watch got %d events and the error %v", len(response.Events), response.Err())
		}()
	}
	var none recorder
	return l.measure(&none, func() { l.wait(&none) })
}

// verify reads adjacent ranges that cover the prefix, so that no request counts more than one page.
func (l *load) verify() result {
	var ranges recorder
	revision := l.revision(l.connection(0))
	return l.measure(&ranges, func() {
		from := l.prefix
		for first := 0; first < l.keys; first += l.page {
			end := min(first+l.page, l.keys)
			to := l.key(end)
			if end == l.keys {
				to = clientv3.GetPrefixRangeEnd(l.prefix)
			}
			start := time.Now()
			page := read(l.connection(first/l.page), from,
				clientv3.WithRange(to), clientv3.WithLimit(int64(l.page)), clientv3.WithRev(revision))
			must(l.checkPage(page, first, end, revision))
			for _, object := range page.Kvs {
				must(checkObject(object))
			}
			ranges.record(start, nil)
			from = to
		}
	})
}

// count reports a failure as a result.
func (l *load) count() result {
	l.newRevision()
	ctx, cancel := context.WithTimeout(context.Background(), longTimeout)
	defer cancel()
	var counts recorder
	return l.measure(&counts, func() {
		start := time.Now()
		page, err := l.connection(0).Get(ctx, l.prefix, clientv3.WithPrefix(), clientv3.WithLimit(int64(l.page)))
		counts.record(start, err)
		if err != nil {
			log.Printf("the count failed after %v: %v", time.Since(start), err)
			return
		}
		must(l.checkPage(page, 0, l.keys, page.Header.Revision))
	})
}

// checkPage checks the first page of the range that should hold the objects from first up to end.
func (l *load) checkPage(page *clientv3.GetResponse, first, end int, revision int64) error {
	remaining := end - first
	if page.Count != int64(remaining) || len(page.Kvs) != min(remaining, l.page) || page.More != (remaining > l.page) {
		return fmt.Errorf("%d objects should remain in %s, but the page has %d, count=%d and more=%t",
			remaining, l.prefix, len(page.Kvs), page.Count, page.More)
	}
	for offset, object := range page.Kvs {
		if key := l.key(first + offset); string(object.Key) != key || object.ModRevision > revision {
			return fmt.Errorf("expected %s as of revision %d, but got %s of revision %d", key, revision, object.Key, object.ModRevision)
		}
	}
	return nil
}

func read(connection *clientv3.Client, key string, options ...clientv3.OpOption) (response *clientv3.GetResponse) {
	must(withTimeout(func(ctx context.Context) (err error) {
		response, err = connection.Get(ctx, key, options...)
		return err
	}))
	return response
}

func (l *load) revision(connection *clientv3.Client) int64 {
	return read(connection, l.prefix).Header.Revision
}

func (l *load) compactTo(revision int64) error {
	return withTimeout(func(ctx context.Context) error {
		_, err := l.connection(0).Compact(ctx, revision)
		return err
	})
}

func (l *load) compact() result {
	var latencies recorder
	revision := l.revision(l.connection(0))
	return l.measure(&latencies, func() {
		start := time.Now()
		must(l.compactTo(revision))
		latencies.record(start, nil)
	})
}

func (l *load) compactPeriodically() {
	for {
		revision := l.revision(l.connection(0))
		time.Sleep(l.compactEvery)
		if err := l.compactTo(revision); err != nil {
			log.Printf("cannot compact to revision %d: %v", revision, err)
		} else {
			l.compactions.Add(1)
		}
	}
}
