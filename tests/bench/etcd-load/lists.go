package main

import (
	"context"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// The most pages that later-pages reads of each list. Few, because etcd's pages get cheaper as fewer objects remain.
const laterPagesMax = 3

// A cursor lists as Kubernetes does: each page starts after the previous key, at the revision of the first page.
type cursor struct {
	from     string
	next     int
	revision int64
}

// nextPage checks the keys of a page. The pages go to the endpoints in turn, like the requests of a client that has several.
func (l *load) nextPage(list *cursor, endpoint int, options ...clientv3.OpOption) []*mvccpb.KeyValue {
	options = append(options,
		clientv3.WithRange(clientv3.GetPrefixRangeEnd(l.prefix)), clientv3.WithLimit(int64(l.page)), clientv3.WithRev(list.revision))
	page := read(l.connection(endpoint+list.next/l.page), list.from, options...)
	if list.revision == 0 {
		list.revision = page.Header.Revision
	}
	must(l.checkPage(page, list.next, l.keys, list.revision))
	list.from, list.next = string(page.Kvs[len(page.Kvs)-1].Key)+"\x00", list.next+len(page.Kvs)
	return page.Kvs
}

// verifyPage also checks the values.
func (l *load) verifyPage(list *cursor, endpoint int) {
	for _, object := range l.nextPage(list, endpoint) {
		must(checkObject(object))
	}
}

// metadata returns all objects without their values.
func (l *load) metadata() (objects []*mvccpb.KeyValue) {
	for list := (cursor{from: l.prefix}); list.next < l.keys; {
		objects = append(objects, l.nextPage(&list, 0, clientv3.WithKeysOnly())...)
	}
	return objects
}

// newRevision keeps the server from reusing an earlier count.
func (l *load) newRevision() {
	must(withTimeout(func(ctx context.Context) error { return l.putRandom(ctx, 0, time.Now()) }))
}

// besidePuts runs a workload beside -rate puts per second, and counts the failed puts as its errors.
func (l *load) besidePuts(workload func() result) result {
	if l.rate == 0 {
		return workload()
	}
	var puts recorder
	stop := l.startClients(&puts, l.putRandom)
	time.Sleep(l.warmUp)
	measured := workload()
	stop()
	measured.Errors = summarize(puts.snapshot(), l.duration).Errors
	return measured
}

// part returns the objects that one of the concurrent lists reads. The parts are spread evenly over the prefix.
func (l *load) part(index int) (first, end int) {
	objects := (l.keys*l.listPercent + 99) / 100
	first = index * (l.keys - objects) / max(l.lists-1, 1)
	return first, first + objects
}

// list counts each complete list as one operation.
func (l *load) list() result {
	var lists recorder
	repeatList := func(index int) {
		first, end := l.part(index)
		deadline := time.Now().Add(l.duration)
		for isFirst := true; isFirst || time.Now().Before(deadline); isFirst = false {
			if l.lists > 1 {
				l.newRevision()
			}
			start, list := time.Now(), cursor{from: l.prefix, next: first}
			if first > 0 {
				list.from = l.key(first)
			}
			for list.next < end {
				l.verifyPage(&list, index)
			}
			lists.record(start, nil)
		}
	}
	return l.besidePuts(func() result {
		return l.measure(&lists, func() {
			var clients sync.WaitGroup
			for index := range l.lists {
				clients.Go(func() { repeatList(index) })
			}
			clients.Wait()
		})
	})
}

// openLists reads the first pages one after another. The CPU times exclude the puts that separate their revisions.
func (l *load) openLists() ([]cursor, result) {
	var pages recorder
	var seconds, client, server float64
	lists := make([]cursor, l.lists)
	for index := range lists {
		l.newRevision()
		lists[index].from = l.prefix
		page := l.measure(&pages, func() { l.timePage(&pages, &lists[index], index) })
		seconds, client, server = seconds+page.Seconds, client+page.ClientCPUSeconds, server+page.ServerCPUSeconds
	}
	measured := summarize(pages.snapshot(), time.Duration(seconds*float64(time.Second)))
	measured.ClientCPUSeconds, measured.ServerCPUSeconds = client, server
	return lists, measured
}

func (l *load) timePage(pages *recorder, list *cursor, endpoint int) {
	start := time.Now()
	l.verifyPage(list, endpoint)
	pages.record(start, nil)
}

func (l *load) firstPages() result {
	return l.besidePuts(func() result {
		_, measured := l.openLists()
		return measured
	})
}

func (l *load) laterPages() result {
	lists, _ := l.openLists()
	var pages recorder
	return l.measure(&pages, func() {
		for range laterPagesMax {
			for index := range lists {
				if lists[index].next < l.keys {
					l.timePage(&pages, &lists[index], index)
				}
			}
		}
	})
}
