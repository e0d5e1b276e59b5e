// Package session assigns sequence numbers to writes, so that a retried write is applied exactly once.
//
// Each shard has its own sequence (a lane), so that a write that is stuck on one shard does not force other shards to
// retain replies. A shard stores a limited number of replies per client id, so a lane switches to a new id when its
// window is full.
//
// Invariants: a sequence number is never reused; the lowest unfinished sequence never passes a pending write.
package session

import (
	"crypto/rand"
	"sync"

	"example.com/kv/internal/pb"
)

// windowMax is the most writes of one client id, from the lowest unfinished one to the newest.
const windowMax = 1024

// Lane gives numbers. The zero value is ready, and safe for concurrent use.
type Lane struct {
	mu      sync.Mutex
	current *numbers
}

// numbers are those of one client id, under the lock of their lane.
type numbers struct {
	client       [16]byte
	lowest, next uint64
	// finished is a ring over the sequences from lowest to next.
	finished [windowMax]bool
}

// Write is one that is awaited, until Finish is called.
type Write struct {
	lane     *Lane
	numbers  *numbers
	sequence uint64
}

// Begin numbers the next write.
func (l *Lane) Begin() *Write {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.current == nil || l.current.next-l.current.lowest == windowMax {
		l.current = &numbers{lowest: 1, next: 1}
		rand.Read(l.current.client[:])
	}
	l.current.next++
	return &Write{l, l.current, l.current.next - 1}
}

// Session is for one attempt.
func (w *Write) Session() *pb.Session {
	w.lane.mu.Lock()
	defer w.lane.mu.Unlock()
	return &pb.Session{ClientId: w.numbers.client[:], Sequence: w.sequence, LowestUnfinished: w.numbers.lowest}
}

// Finish says, once, that nobody waits for the write any more.
func (w *Write) Finish() {
	w.lane.mu.Lock()
	defer w.lane.mu.Unlock()
	n := w.numbers
	n.finished[w.sequence%windowMax] = true
	for n.finished[n.lowest%windowMax] {
		n.finished[n.lowest%windowMax] = false
		n.lowest++
	}
}
