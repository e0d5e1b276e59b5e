// Leases, which tie the lifetime of keys to a process. A lease is a key that its owner renews and that other keys refer
// to. The client considers a lease lost as soon as it may have expired in the cluster.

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
	// renewalTimeoutShare is the timeout of a renewal, as a share of the TTL. A lease can outlast writes that take up to
	// half of its TTL, and a renewal that fails does so before the lease lapses.
	renewalTimeoutShare = 0.6
	// ttlMin leaves a renewal the time for several attempts.
	ttlMin = time.Second
)

// LeaseID identifies a lease.
type LeaseID uint64

// String returns 16 hexadecimal digits, as kvctl displays them.
func (id LeaseID) String() string {
	return fmt.Sprintf("%016x", uint64(id))
}

// Owner is a human-readable label for the holder of a lease or lock. By default, it names the process id.
type Owner string

func thisProcess() Owner {
	return Owner(fmt.Sprint("process ", os.Getpid()))
}

// Lease is renewed in the background until it is revoked or the client is closed. It is safe for concurrent use.
type Lease struct {
	id   LeaseID
	kept *kept
}

// Lease grants a lease that expires if it is not renewed within ttl, which is at least one second. The context applies
// only to the grant. Attach keys with [Leased].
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

// ID returns the id to pass to [Leased], in this or another process.
func (l *Lease) ID() LeaseID {
	return l.id
}

// Guard returns a condition that holds only while the lease is alive. The cluster evaluates it, so it is safe even if
// this process was paused.
func (l *Lease) Guard() Condition {
	return IfExists(l.kept.key)
}

// Lost returns a channel that is closed when the lease has ended or may have expired. If the lease turns out to have
// survived an outage, later calls return a new channel.
func (l *Lease) Lost() <-chan struct{} {
	return l.kept.lostChannel()
}

// Revoke ends the lease, and its keys are deleted within about a second. If Revoke fails, they are deleted when the
// lease expires.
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
		renewal, cancel := context.WithTimeout(ctx, time.Duration(float64(ttl)*renewalTimeoutShare))
		exists, err := k.client.expire(renewal, k.key, renewed(ttl))
		cancel()
		if err != nil {
			if ctx.Err() == nil {
				k.client.scope.Logger().Warn("kv: renewing a lease or lock failed", "key", k.key, "error", err)
			}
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
