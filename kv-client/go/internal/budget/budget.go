// Package budget implements the client-wide retry budget: a token bucket that successful requests refill.
//
// The budget covers the retries of a leader election. Under sustained failures it runs out and retries slow down, so
// that clients do not amplify an overload.
package budget

import "sync/atomic"

// In thousandths of a retry.
const (
	earned   = 200
	retry    = 1000
	capacity = 4_000_000
)

// Budget is full at first. It is safe for concurrent use.
type Budget struct {
	spent atomic.Int64
}

// Earn notes a request that succeeded.
func (b *Budget) Earn() {
	for {
		spent := b.spent.Load()
		if spent == 0 || b.spent.CompareAndSwap(spent, max(spent-earned, 0)) {
			return
		}
	}
}

// Spend takes one retry; false if none is left.
func (b *Budget) Spend() bool {
	for {
		spent := b.spent.Load()
		if spent+retry > capacity {
			return false
		}
		if b.spent.CompareAndSwap(spent, spent+retry) {
			return true
		}
	}
}
