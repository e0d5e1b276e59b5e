// Locks: held by one at a time, by many that share them, or by so many at once, in the order in which they came.
//
// A lock is a queue of claims, each a lease of its own. A holder that was only paused does not know yet that its claim
// has expired, so what the lock guards is written on its guard, which then does not hold. Who holds it is in claims.go.

package kv

import (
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

// LockOption is for [Client.Lock]: [Shared], [Among], [Owner], [ClaimTTL] or [WaitAtMost].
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

// Shared holds a lock together with others that share it.
func Shared() LockOption {
	return lockOption(func(r *lockRequest) error {
		r.mode = modeShared
		return nil
	})
}

// Among holds a lock together with others, so many in all: a semaphore.
func Among(most int) LockOption {
	return lockOption(func(r *lockRequest) error {
		r.mode = fmt.Sprint(modeAmong, most)
		if _, ok := among(r.mode); !ok || most < 1 {
			return invalid("among", "must be at least 1 and fit 32 bits, is %d", most)
		}
		return nil
	})
}

// ClaimTTL is how long a lock stays with a holder of which nothing is heard: 10 s unless set, and a second at least.
func ClaimTTL(ttl time.Duration) LockOption {
	return lockOption(func(r *lockRequest) error {
		r.ttl = max(ttl, ttlMin)
		return positive("ttl", ttl)
	})
}

// WaitAtMost gives up with [ErrLockHeld] if others hold the lock for so long. With zero it looks once.
func WaitAtMost(wait time.Duration) LockOption {
	return lockOption(func(r *lockRequest) error {
		r.wait = max(wait, 0)
		// What is left of a deadline may well be less than a millisecond.
		return nil
	})
}

// Lock is held until it is released, or lost because the cluster did not hear of its holder in time. It is safe for
// concurrent use.
type Lock struct {
	name  string
	token Version
	kept  *kept
}

// Lock claims a lock, exclusively unless told otherwise, and waits for its turn for as long as the context lasts. The
// claim keeps its place while the cluster cannot be asked. Once the lock is held the context has no bearing on it.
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
	key, sent := fmt.Sprintf("%s:%016x", lockKey(name), rand.Uint64()), time.Now()
	// All write the first key, so that whoever comes later has a higher version, also where claims lie in several shards.
	result, err := c.Batch(ctx,
		Put(lockKey(name), nil, TTL(request.ttl)),
		Put(key, fmt.Appendf(nil, "%s %s", request.mode, request.owner), renewed(request.ttl)),
	)
	if err != nil {
		if failure, ok := errors.AsType[*Error](err); ok && failure.Outcome == Unknown {
			c.withdraw(key)
		}
		return nil, err
	}
	lock := &Lock{name, result.Version, c.keep(key, request.ttl, sent)}
	if err := lock.await(ctx, request.wait); err != nil {
		lock.kept.end()
		c.withdraw(key)
		return nil, err
	}
	return lock, nil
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
			return foreseen(ErrLockHeld, fmt.Sprintf("others held the lock %q for all of %v", l.name, wait))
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
	// From before the look, so that nothing is missed in between.
	changes, err := l.kept.client.Watch(ctx, claimKeys(l.name), KeysOnly())
	if err != nil {
		return err
	}
	defer changes.Close()
	for {
		if holds, err := l.holds(ctx); holds || err != nil {
			return err
		}
		// Nothing but the end of others' claims brings the turn.
		for ends := false; !ends; {
			commit, err := changes.Next(ctx)
			if err != nil {
				return err
			}
			ends = slices.ContainsFunc(commit.Events, func(event Event) bool { return event.Deleted })
		}
	}
}

func (l *Lock) holds(ctx context.Context) (bool, error) {
	claims, err := l.kept.client.Claims(ctx, l.name)
	if err != nil {
		return false, err
	}
	own := slices.IndexFunc(claims, func(claim Claim) bool { return claim.key == l.kept.key })
	if own < 0 {
		return false, foreseen(ErrNotFound, fmt.Sprintf("the claim of the lock %q expired while it waited", l.name))
	}
	return claims[own].Holds, nil
}

// Token proves that the lock is held: later holders have higher ones. Systems outside of the cluster keep the highest
// that they have seen, and refuse lower ones.
func (l *Lock) Token() Version {
	return l.token
}

// Guard has a batch in the lock's keyspace applied only while the lock is held: by the cluster's time, whatever this
// process believes.
func (l *Lock) Guard() Condition {
	return IfVersion(l.kept.key, l.token)
}

// Lost gives a channel that is closed once the lock is lost or released, or nobody can tell any more that it is not. If
// it turns out to have outlasted an outage, later calls give a new channel.
func (l *Lock) Lost() <-chan struct{} {
	return l.kept.lostChannel()
}

// Release gives the lock to the next. If it fails, that one has it once the claim has expired.
func (l *Lock) Release(ctx context.Context) error {
	return l.kept.remove(ctx)
}
