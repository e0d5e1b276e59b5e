// Reads one partition of a consumer group while it is assigned to this member.
//
// Invariants: a delivery follows only after the previous one is acknowledged; a reassigned partition is released as
// soon as the application holds no delivery from it.

package kv

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"time"
)

const (
	// idleCheckpointInterval is how often an idle partition stores its position, so that it is not compacted.
	idleCheckpointInterval = 10 * time.Second
	// gatherTimeout is the wait for a further commit of a delivery: enough to decode one that has already arrived.
	gatherTimeout = time.Millisecond
	// deliveryBytesMax is the size after which no commit is added to a delivery.
	deliveryBytesMax = 1 << 20
)

type partition struct {
	*membership
	number int
}

func (p partition) run(assigned context.Context) {
	for assigned.Err() == nil {
		if err := p.hold(assigned); err != nil && !errors.Is(err, ErrCancelled) {
			p.backOff(assigned, err)
		}
	}
}

// hold locks the partition and reads it. It returns nil if reading must restart from the stored position.
func (p partition) hold(assigned context.Context) error {
	// A cancelled write could be applied after its withdrawal, and would then block the partition for a whole TTL.
	lock, err := p.claim(context.Background(), p.group.readerKey(p.number), modeExclusive)
	if err != nil {
		return err
	}
	// If the release fails, the lock expires.
	defer func() { _ = lock.Release(context.Background()) }()
	if err := lock.await(assigned, Forever); errors.Is(err, ErrNotFound) {
		return nil
	} else if err != nil {
		return err
	}
	held, cancel := context.WithCancel(assigned)
	defer cancel()
	p.client.scope.Pool.Go(func(context.Context) {
		<-lock.Lost()
		cancel()
	})
	return p.read(held, lock)
}

func (p partition) read(ctx context.Context, lock *Lock) error {
	stored, err := p.client.Get(ctx, p.group.positionKey(p.number))
	if err != nil {
		return err
	}
	if stored == nil {
		return cmp.Or(p.verifyGroup(ctx), p.group.errDeleted())
	}
	// Rewriting the position changes its version, which fences off the previous reader. Later writes compare that
	// version, so they too depend on the group's definition.
	if stored, err = p.checkpoint(ctx, stored, stored.Value, lock.Guard(), p.group.isUnchanged()); err != nil {
		return err
	} else if stored == nil {
		return p.verifyGroup(ctx)
	}
	changes, err := p.client.watchPartition(ctx, p.group, p.number, stored.Value)
	if err != nil {
		return err
	}
	defer changes.Close()
	for stored != nil {
		var events []Event
		if events, err = p.gather(ctx, changes); err != nil {
			return err
		}
		if position := changes.Position(); len(events) > 0 {
			stored, err = p.deliver(ctx, &Delivery{
				Events: events, Partition: p.number, lock: lock, before: stored, after: position, settled: make(chan Version, 1),
			})
		} else if !bytes.Equal(position, stored.Value) {
			stored, err = p.checkpoint(ctx, stored, position)
		}
	}
	return err
}

// checkpoint stores a position and returns its entry, or nil if the stored position has changed or a guard failed.
func (p partition) checkpoint(ctx context.Context, stored *Entry, position Position, guards ...Step) (*Entry, error) {
	result, err := p.client.Batch(ctx, advance(guards, stored, position)...)
	if !result.Applied {
		return nil, err
	}
	return &Entry{stored.Key, position, result.Version}, nil
}

// gather collects the events of the next delivery. It returns none when an idle checkpoint is due.
func (p partition) gather(ctx context.Context, changes *Watcher) (events []Event, err error) {
	deadline := time.Now().Add(idleCheckpointInterval)
	for size := 0; len(events) < p.config.DeliverySize && size < deliveryBytesMax; {
		waiting, cancel := context.WithDeadline(ctx, deadline)
		commit, err := changes.Next(waiting)
		cancel()
		if errors.Is(err, ErrDeadlineExceeded) {
			break
		} else if err != nil {
			return nil, err
		}
		for _, event := range deliverable(commit.Events) {
			events = append(events, event)
			size += len(event.Key) + len(event.Value)
			deadline = time.Now().Add(gatherTimeout)
		}
	}
	return events, nil
}

// deliver returns the stored position once the delivery is acknowledged, or nil if its changes must be read again.
func (p partition) deliver(ctx context.Context, delivery *Delivery) (*Entry, error) {
	attempt := p.attempts.next(p.number, delivery.before.Value)
	delivery.Attempt = attempt
	select {
	case p.deliveries <- delivery:
		p.attempts.record(p.number, delivery.before.Value, attempt)
	case <-ctx.Done():
		return nil, nil
	}
	select {
	case version := <-delivery.settled:
		if version != 0 {
			p.attempts.forget(p.number)
			return &Entry{delivery.before.Key, delivery.after, version}, nil
		}
	case <-p.active.Done():
		return nil, nil
	}
	// A transaction, or a write whose response was lost, may have acknowledged the released delivery.
	switch stored, err := p.client.Get(ctx, delivery.before.Key); {
	case stored != nil && bytes.Equal(stored.Value, delivery.after):
		p.attempts.forget(p.number)
		// The position may be that of another group of this name.
		if err := p.verifyGroup(ctx); err != nil {
			return nil, err
		}
		return stored, nil
	case stored != nil && bytes.Equal(stored.Value, delivery.before.Value):
		p.client.scope.Pool.Sleep(ctx, redeliveryBackoff(attempt))
		return nil, nil
	default:
		return nil, err
	}
}
