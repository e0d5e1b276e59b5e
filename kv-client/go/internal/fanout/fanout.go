// Package fanout decides which parts of a read of many shards are in flight. Small parts go at once, because the parts
// for one node share a message.
//
// Invariants: a node has at most partsPerNodeMax parts in flight; all parts in flight stay within bytesMax; the parts
// of a node start in order.
package fanout

import (
	"context"

	"golang.org/x/sync/errgroup"
)

const (
	partsPerNodeMax = 16
	// bytesMax counts the largest possible responses: 64 parts, or more if they have one key each.
	bytesMax = 256 << 20
	// entryBytesMax is an upper bound on a key with its value, also in an etcd keyspace.
	entryBytesMax = 2 << 20
	// partBytesMax is an upper bound on the request and on the response of one part.
	partBytesMax = 4 << 20
)

// Part is the keys of one request.
type Part struct {
	// Node is the shard's leader. Parts without a known leader count as parts of one node.
	Node uint64
	Keys []string
}

func (p Part) bytes() int {
	return min(len(p.Keys), partBytesMax/entryBytesMax) * entryBytesMax
}

// fanOut holds the waiting parts of one call, and the account of those in flight.
type fanOut struct {
	waiting  map[uint64][]Part
	inFlight map[uint64]int
	bytes    int
}

func newFanOut(parts []Part) *fanOut {
	f := &fanOut{waiting: map[uint64][]Part{}, inFlight: map[uint64]int{}}
	for _, part := range parts {
		f.waiting[part.Node] = append(f.waiting[part.Node], part)
	}
	return f
}

// start takes a part that may start. The least busy node goes first, so that large parts use all nodes.
func (f *fanOut) start() (part Part, ok bool) {
	least := partsPerNodeMax
	for node, parts := range f.waiting {
		if len(parts) > 0 && f.inFlight[node] < least && f.bytes+parts[0].bytes() <= bytesMax {
			part, ok, least = parts[0], true, f.inFlight[node]
		}
	}
	if ok {
		f.waiting[part.Node] = f.waiting[part.Node][1:]
		f.inFlight[part.Node]++
		f.bytes += part.bytes()
	}
	return part, ok
}

func (f *fanOut) finish(part Part) {
	f.inFlight[part.Node]--
	f.bytes -= part.bytes()
}

// Run reads each part as soon as it may start. The first error cancels the other reads, and is returned.
func Run(ctx context.Context, parts []Part, read func(ctx context.Context, keys []string) error) error {
	f, finished := newFanOut(parts), make(chan Part)
	reads, ctx := errgroup.WithContext(ctx)
	for range parts {
		for part, ok := f.start(); ok; part, ok = f.start() {
			reads.Go(func() error {
				defer func() { finished <- part }()
				return read(ctx, part.Keys)
			})
		}
		f.finish(<-finished)
	}
	return reads.Wait()
}
