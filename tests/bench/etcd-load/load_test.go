package main

import (
	"bytes"
	"compress/gzip"
	"context"
	"testing"
	"testing/synctest"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

var small = &load{prefix: "/", keys: 3, page: 2, valueBytes: 101, randomPercent: 100}

func object(index int, revision int64) *mvccpb.KeyValue {
	key := small.key(index)
	return &mvccpb.KeyValue{Key: []byte(key), Value: []byte(small.value(key, time.Now())), ModRevision: revision}
}

func TestValuesCompressOnlyToTheirRandomShare(t *testing.T) {
	for _, percent := range []int{50, 100} {
		var compressed bytes.Buffer
		writer := gzip.NewWriter(&compressed)
		for range 100 {
			_, err := writer.Write([]byte((&load{valueBytes: 4096, randomPercent: percent}).value("key", time.Now())))
			must(err)
		}
		must(writer.Close())
		if got := compressed.Len() / 4096; got < percent-1 || got > percent+3 {
			t.Errorf("values that are %d %% random compress to %d %%", percent, got)
		}
	}
}

func TestAHistoryAcceptsOnlyTheNextEvent(t *testing.T) {
	swapped := object(0, 6)
	swapped.Value = object(1, 6).Value
	for name, event := range map[string][2]*mvccpb.KeyValue{
		"next":         {object(0, 6), object(0, 3)},
		"after a gap":  {object(0, 7), object(0, 6)},
		"out of order": {object(0, 4), object(0, 3)},
		"no prev_kv":   {object(0, 6), nil},
		"other key":    {object(1, 6), object(1, 3)},
		"wrong value":  {swapped, object(0, 3)},
	} {
		seen := history{revisions: map[string]int64{small.key(0): 3}, last: 5}
		if err := seen.add(event[0], event[1]); (err == nil) != (name == "next") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestAPageNeedsItsKeysCountAndRevision(t *testing.T) {
	for name, change := range map[string]func(*clientv3.GetResponse){
		"correct":     func(*clientv3.GetResponse) {},
		"wrong count": func(page *clientv3.GetResponse) { page.Count = 2 },
		"early end":   func(page *clientv3.GetResponse) { page.More = false },
		"skipped key": func(page *clientv3.GetResponse) { page.Kvs[1] = object(2, 5) },
		"too new":     func(page *clientv3.GetResponse) { page.Kvs[1] = object(1, 6) },
	} {
		page := &clientv3.GetResponse{Count: 3, More: true, Kvs: []*mvccpb.KeyValue{object(0, 4), object(1, 5)}}
		change(page)
		if err := small.checkPage(page, 0, small.keys, 5); (err == nil) != (name == "correct") {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestConcurrentListsTogetherReadAllObjects(t *testing.T) {
	for _, percent := range []int{4, 100} {
		lists, covered := &load{keys: 1201, lists: 32, listPercent: percent}, 0
		for index := range lists.lists {
			first, end := lists.part(index)
			if first > covered {
				t.Errorf("%d %%: no list reads object %d", percent, covered)
			}
			covered = end
		}
		if covered != lists.keys {
			t.Errorf("%d %%: the last list ends at object %d", percent, covered)
		}
	}
}

func TestFailedRequestsCountInLatenciesButNotInTheRate(t *testing.T) {
	var samples []sample
	for ms := 100; ms > 0; ms-- {
		samples = append(samples, sample{time.Duration(ms) * time.Millisecond, ms > 98})
	}
	want := result{Operations: 98, Errors: 2, Seconds: 2, Rate: 49, P50: 50, P99: 99, Max: 100}
	if got := summarize(samples, 2*time.Second); got != want {
		t.Errorf("got %+v", got)
	}
}

func TestAPauseCountsForEveryRequestThatItDelays(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var latencies recorder
		pauseEnd := time.Now().Add(time.Second)
		stop := (&load{clients: 1, rate: 100}).startClients(&latencies, func(context.Context, int, time.Time) error {
			time.Sleep(time.Until(pauseEnd))
			return nil
		})
		time.Sleep(1005 * time.Millisecond)
		stop()
		if got := summarize(latencies.snapshot(), time.Second); got.Operations != 100 || got.P50 != 490 {
			t.Errorf("got %+v", got)
		}
	})
}
