// Leases: keys that live as long as whoever wrote them. A lease is a key that its owner renews, and other keys name it.
// It counts as lost here once it may be over for the cluster.

package kv

import (
	"context"
	"fmt"
	"math"
	"math/rand/v2"
	"os"
	"sync"
	"time"
)

const (
	// A lease is renewed so many times while it lasts.
	renewals = 3
	// ttlMin leaves a renewal the time for several attempts.
	ttlMin = time.Second
)

// LeaseID is the number by which keys name a lease.
type LeaseID uint64

// String gives 16 hexadecimal digits, as kvctl shows them.
func (id LeaseID) String() string {
	return fmt.Sprintf("%016x", uint64(id))
}

// Owner says whose a lease or the claim of a lock is, for people who look. It is the number of the process unless set.
type Owner string

func thisProcess() Owner {
	return Owner(fmt.Sprint("process ", os.Getpid()))
}

// Lease is renewed until it is revoked, or the client is closed. It is safe for concurrent use.
type Lease struct {
	id   LeaseID
	kept *kept
}

// Lease begins one that ends when the cluster has not heard of this process for so long, and a second at least. The
// context is for beginning alone. Keys are put under it with [Leased].
func (c *Client) Lease(ctx context.Context, ttl time.Duration, owner ...Owner) (*Lease, error) {
	if err := positive("ttl", ttl); err != nil {
		return nil, err
	}
	ttl, whose := max(ttl, ttlMin), thisProcess()
	if len(owner) > 0 {
		whose = owner[len(owner)-1]
	}
	for {
		id, sent := LeaseID(rand.Uint64N(math.MaxUint64)+1), time.Now()
		key := "lease:" + id.String()
		result, err := c.Batch(ctx, IfAbsent(key), Put(key, fmt.Appendf(nil, "%d %s", millis(ttl), whose), renewed(ttl)))
		if err != nil {
			return nil, err
		}
		if result.Applied {
			return &Lease{id, c.keep(key, ttl, sent)}, nil
		}
	}
}

// ID is for [Leased], also in other processes.
func (l *Lease) ID() LeaseID {
	return l.id
}

// Guard has a batch applied only while the lease lives: by the cluster's time, whatever this process believes.
func (l *Lease) Guard() Condition {
	return IfExists(l.kept.key)
}

// Lost gives a channel that is closed once the lease has ended, or nobody can tell any more that it has not. If it turns
// out to have outlasted an outage, later calls give a new channel.
func (l *Lease) Lost() <-chan struct{} {
	return l.kept.lostChannel()
}

// Revoke ends the lease, and within about a second its keys. If it fails they end once the lease has expired.
func (l *Lease) Revoke(ctx context.Context) error {
	return l.kept.remove(ctx)
}

// kept is a key that is renewed until it is removed, or the cluster says that it is gone.
type kept struct {
	client *Client
	key    string
	stop   context.CancelFunc

	mu sync.Mutex
	// until is how long it surely lasts.
	until  time.Time
	lost   chan struct{}
	isLost bool
	ended  bool
}

// keep renews a key that was written as a lease by a request which was sent then.
func (c *Client) keep(key string, ttl time.Duration, sent time.Time) *kept {
	ctx, stop := context.WithCancel(c.scope.Pool.Context())
	k := &kept{client: c, key: key, stop: stop, until: sent.Add(ttl), lost: make(chan struct{})}
	if !c.scope.Pool.Go(func(context.Context) { k.renew(ctx, ttl, sent) }) {
		k.end()
	}
	return k
}

// renew counts from when the last renewal that succeeded was sent, since the cluster may have counted from then.
func (k *kept) renew(ctx context.Context, ttl time.Duration, sent time.Time) {
	defer k.end()
	doubt := time.AfterFunc(time.Until(sent.Add(ttl)), func() { k.lostChannel() })
	defer doubt.Stop()
	for ctx.Err() == nil {
		k.client.scope.Pool.Sleep(ctx, time.Until(sent.Add(ttl/renewals)))
		sent = time.Now()
		renewal, cancel := context.WithTimeout(ctx, ttl/renewals)
		exists, err := k.client.expire(renewal, k.key, renewed(ttl))
		cancel()
		if err != nil {
			continue
		}
		if !exists {
			return
		}
		k.lasts(sent.Add(ttl))
		doubt.Reset(time.Until(sent.Add(ttl)))
	}
}

func (k *kept) lasts(until time.Time) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.until = until
	if k.isLost && !k.ended {
		k.lost, k.isLost = make(chan struct{}), false
	}
}

// lostChannel looks at the clock, so that a process which was paused need not wait for its timer to learn of it.
func (k *kept) lostChannel() <-chan struct{} {
	k.mu.Lock()
	defer k.mu.Unlock()
	if !k.isLost && (k.ended || time.Until(k.until) <= 0) {
		k.isLost = true
		close(k.lost)
	}
	return k.lost
}

func (k *kept) end() {
	k.stop()
	k.mu.Lock()
	k.ended = true
	k.mu.Unlock()
	k.lostChannel()
}

func (k *kept) remove(ctx context.Context) error {
	k.end()
	_, err := k.client.Delete(ctx, k.key)
	return err
}
