// Counts the attempts of a member's deliveries, and decides the pause before a redelivery. Does no I/O.

package kv

import (
	"sync"
	"time"
)

const (
	redeliveryBackoffMin = 100 * time.Millisecond
	redeliveryBackoffMax = 10 * time.Second
)

// redeliveryBackoff returns the pause after an attempt was released without an acknowledgement.
func redeliveryBackoff(attempt int) time.Duration {
	backoff := redeliveryBackoffMin
	for n := 1; n < attempt && backoff < redeliveryBackoffMax; n++ {
		backoff *= 2
	}
	return min(backoff, redeliveryBackoffMax)
}

// attempts has the last unacknowledged delivery of each partition. It outlasts reassignments and memberships.
type attempts struct {
	mu   sync.Mutex
	last map[int]deliveryAttempt
}

type deliveryAttempt struct {
	// from is the stored position at which the delivery began.
	from   string
	number int
}

// next returns the number of a partition's next delivery from a stored position.
func (a *attempts) next(partition int, from Position) int {
	a.mu.Lock()
	defer a.mu.Unlock()
	if last := a.last[partition]; last.from == string(from) {
		return last.number + 1
	}
	return 1
}

// record notes that the application has received a delivery.
func (a *attempts) record(partition int, from Position, number int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.last == nil {
		a.last = map[int]deliveryAttempt{}
	}
	a.last[partition] = deliveryAttempt{string(from), number}
}

// forget notes that a partition's delivery was acknowledged.
func (a *attempts) forget(partition int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	delete(a.last, partition)
}
