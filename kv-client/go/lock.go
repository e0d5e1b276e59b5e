// Distributed locks: exclusive, shared or counting (semaphores), granted in FIFO order.
//
// A lock is a queue of claims, each of which is a lease. A paused holder may not know that its claim has expired, so
// protected writes must be conditional on the lock's guard. claims.go determines the holders.

package kv

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"
)

const (
	defaultClaimTTL = 10 * time.Second
	// lookPause comes before another look at the queue, if one failed.
	lookPause = 100 * time.Millisecond
	// withdrawal is how long a caller that has given up is kept waiting, so that others need not wait for its claim to
	// expire.
	withdrawal = time.Second
)

// LockOption configures [Client.Lock]: [Shared], [Among], [Owner], [ClaimTTL] or [WaitAtMost].
type LockOption interface {
	applyToLock(*lockRequest) error
}

type lockRequest struct {
	mode      string
	owner     Owner
	ttl, wait time.Duration
}

type lockOption func(*lockRequest) error

func (o lockOption) applyToLock(r *lockRequest) error {
	return o(r)
}

func (o Owner) applyToLock(r *lockRequest) error {
	r.owner = o
	return nil
}

// Shared acquires the lock in shared (read) mode.
func Shared() LockOption {
	return lockOption(func(r *lockRequest) error {
		r.mode = modeShared
		return nil
	})
}

// Among acquires the lock as a semaphore with the given maximum number of holders.
func Among(most int) LockOption {
	return lockOption(func(r *lockRequest) error {
		r.mode = fmt.Sprint(modeAmong, most)
		if _, ok := among(r.mode); !ok || most < 1 {
			return invalid("among", "must be at least 1 and fit 32 bits, is %d", most)
		}
		return nil
	})
}

// ClaimTTL sets how long a holder keeps the lock after its last renewal. The default is 10 s and the minimum is 1 s.
func ClaimTTL(ttl time.Duration) LockOption {
	return lockOption(func(r *lockRequest) error {
		r.ttl = max(ttl, ttlMin)
		return positive("ttl", ttl)
	})
}

// WaitAtMost makes Lock fail with [ErrLockHeld] if the lock is not acquired in time. Zero tries once without waiting.
func WaitAtMost(wait time.Duration) LockOption {
	return lockOption(func(r *lockRequest) error {
		r.wait = max(wait, 0)
		// What is left of a deadline may well be less than a millisecond.
		return nil
	})
}

// Lock is a distributed lock that is held until it is released or its renewal fails for too long. It is safe for
// concurrent use.
type Lock struct {
	name  string
	base  string
	token Version
	kept  *kept
}

// Lock acquires a lock, exclusively by default, and waits until it is granted or the context ends. The claim keeps its
// queue position while the cluster is unavailable. The context has no effect once the lock is held.
func (c *Client) Lock(ctx context.Context, name string, options ...LockOption) (*Lock, error) {
	request := lockRequest{mode: modeExclusive, owner: thisProcess(), ttl: defaultClaimTTL, wait: Forever}
	for _, option := range options {
		if err := option.applyToLock(&request); err != nil {
			return nil, err
		}
	}
	if name == "" {
		return nil, invalid("name", "is empty")
	}
	lock, err := c.claim(ctx, name, lockKey(name), request)
	if err != nil {
		return nil, err
	}
	if err := lock.await(ctx, request.wait); err != nil {
		lock.abandon()
		return nil, err
	}
	return lock, nil
}

// claim appends a claim to the queue below a base key and starts renewing it. The lock may not be held yet.
func (c *Client) claim(ctx context.Context, name, base string, request lockRequest) (*Lock, error) {
	key, sent := fmt.Sprintf("%s:%016x", base, rand.Uint64()), time.Now()
	// All write the first key, so that whoever comes later has a higher version, also where claims lie in several shards.
	result, err := c.Batch(ctx,
		Put(base, nil, TTL(request.ttl)),
		Put(key, fmt.Appendf(nil, "%s %s", request.mode, request.owner), renewed(request.ttl)),
	)
	if err != nil {
		if failure, ok := errors.AsType[*Error](err); ok && failure.Outcome == Unknown {
			c.withdraw(key)
		}
		return nil, err
	}
	return &Lock{name, base, result.Version, c.keep(key, request.ttl, sent)}, nil
}

// abandon gives up a claim that its caller never received, even if the caller's context has ended.
func (l *Lock) abandon() {
	l.kept.end()
	l.kept.client.withdraw(l.kept.key)
}

// withdraw deletes a claim, and goes on with that after its caller has left. If it fails the claim expires.
func (c *Client) withdraw(key string) {
	deleting, done := context.WithCancel(context.Background())
	defer done()
	c.scope.Pool.Go(func(ctx context.Context) {
		defer done()
		_, _ = c.Delete(ctx, key)
	})
	c.scope.Pool.Sleep(deleting, withdrawal)
}

func (l *Lock) await(ctx context.Context, wait time.Duration) error {
	c := l.kept.client
	waiting, cancel := context.WithCancel(ctx)
	defer cancel()
	defer time.AfterFunc(wait, cancel).Stop()
	// A lock that is free needs no watch, and is had however short the wait.
	holds, err := l.holds(ctx)
	if err != nil && waiting.Err() != nil {
		// Nobody was seen to hold it.
		return err
	}
	for !holds {
		passes := errors.Is(err, ErrDeadlineExceeded) || errors.Is(err, ErrCancelled) || errors.Is(err, ErrPositionCollected)
		switch {
		case err != nil && (!passes || c.over(ctx) != nil):
			return err
		case waiting.Err() != nil && ctx.Err() == nil:
			return foreseen(ErrLockHeld, fmt.Sprintf("the lock %q was not acquired within %v", l.name, wait))
		case err != nil:
			c.scope.Pool.Sleep(waiting, lookPause)
		}
		err = l.follow(waiting)
		holds = err == nil
	}
	return nil
}

// follow returns once the lock is held, or something fails.
func (l *Lock) follow(ctx context.Context) error {
	var expired error
	// Only the deletion of another claim can pass the lock on.
	err := l.kept.client.watchClaims(ctx, l.base, func(event Event) bool { return event.Deleted }, func(claims []Claim) bool {
		var holds bool
		holds, expired = l.holdsAmong(claims)
		return !holds && expired == nil
	})
	return cmp.Or(err, expired)
}

func (l *Lock) holds(ctx context.Context) (bool, error) {
	claims, err := l.kept.client.claims(ctx, l.base)
	if err != nil {
		return false, err
	}
	return l.holdsAmong(claims)
}

func (l *Lock) owns(claim Claim) bool {
	return claim.key == l.kept.key
}

func (l *Lock) holdsAmong(claims []Claim) (bool, error) {
	own := slices.IndexFunc(claims, l.owns)
	if own < 0 {
		return false, foreseen(ErrNotFound, fmt.Sprintf("the claim of the lock %q expired while it waited", l.name))
	}
	return claims[own].Holds, nil
}

// Token returns the fencing token, which is higher for each later holder. External systems should remember the highest
// token they have seen and reject lower ones.
func (l *Lock) Token() Version {
	return l.token
}

// Guard returns a condition, for batches in the lock's keyspace, that holds only while the lock is held. The cluster
// evaluates it, so it is safe even if this process was paused.
func (l *Lock) Guard() Condition {
	return IfVersion(l.kept.key, l.token)
}

// Lost returns a channel that is closed when the lock is released, is lost or may have expired. If the lock turns out
// to have survived an outage, later calls return a new channel.
func (l *Lock) Lost() <-chan struct{} {
	return l.kept.lostChannel()
}

// Release passes the lock to the next waiter. If Release fails, the lock is freed when its claim expires.
func (l *Lock) Release(ctx context.Context) error {
	return l.kept.remove(ctx)
}
