// The changes that a consumer group delivers, and their acknowledgement.
//
// Invariant: an acknowledgement is a compare-and-set of the partition's stored position, so it commits atomically with
// the application's writes, and fails once another member reads the partition.

package kv

import (
	"context"
	"errors"
	"fmt"
	"slices"
)

// Delivery holds changes from one partition of a consumer group. The partition delivers nothing else until the delivery
// is acknowledged or released.
type Delivery struct {
	// Events are in order for each key.
	Events []Event
	// Partition is the zero-based number of the partition.
	Partition int
	// Attempt counts from 1 how often this member has received the partition's oldest unacknowledged change. A handler
	// can use it to set aside a change that keeps failing.
	Attempt int

	lock   *Lock
	before *Entry
	after  Position
	// settled receives the version of the acknowledgement, or 0 for a release. Only the first value counts.
	settled chan Version
}

// advance appends the steps that replace a stored position if it is still current.
func advance(steps []Step, stored *Entry, next Position) []Step {
	return append(slices.Clip(steps), IfVersion(stored.Key, stored.Version), Put(stored.Key, next))
}

// Acknowledge stores the position after the changes, so that they are not redelivered. It fails with [ErrRefused] if
// the partition has moved to another member or the group was reset. Any error releases the delivery.
func (d *Delivery) Acknowledge(ctx context.Context) error {
	_, err := d.AcknowledgeWith(ctx)
	return err
}

// AcknowledgeWith acknowledges the changes atomically with a batch, so that their processing takes effect exactly once.
// If a condition or a bound of the batch fails, nothing is written: try another batch, or release the delivery.
//
// A delivery has about 100 changes by default, but a batch at most 64 adds, so sum the adds to a key.
func (d *Delivery) AcknowledgeWith(ctx context.Context, steps ...Step) (Result, error) {
	result, err := d.lock.kept.client.Batch(ctx, advance(steps, d.before, d.after)...)
	if errors.Is(err, ErrOutOfBounds) {
		return result, err
	}
	if err == nil && !result.Applied {
		if result.FailedCondition < countConditions(steps) {
			return result, nil
		}
		result, err = Result{}, d.errMoved()
	}
	d.settle(result.Version)
	return result, err
}

func countConditions(steps []Step) int {
	var b batch
	for _, step := range steps {
		// The steps were sent, so they are valid.
		_ = step.addTo(&b)
	}
	return len(b.conditions)
}

// AcknowledgeIn acknowledges the changes if a transaction of the same keyspace commits. Call [Delivery.Release] after
// the transaction has ended.
func (d *Delivery) AcknowledgeIn(ctx context.Context, tx *Tx) error {
	if own := d.lock.kept.client.scope.Name; tx.client.scope.Name != own {
		return invalid("transaction", "is in keyspace %q, but the consumer belongs to %q", tx.client.scope.Name, own)
	}
	stored, err := tx.Get(ctx, d.before.Key)
	if err != nil {
		return err
	}
	if !sameVersion(stored, d.before) {
		return d.errMoved()
	}
	tx.Put(d.before.Key, d.after)
	return nil
}

// Release lets the partition continue. Unless the changes were acknowledged, they are redelivered after 100 ms, which
// doubles with each attempt up to 10 s. It is idempotent.
func (d *Delivery) Release() {
	d.settle(0)
}

// Lost returns a channel that is closed when another member may receive the changes of this partition.
func (d *Delivery) Lost() <-chan struct{} {
	return d.lock.Lost()
}

func (d *Delivery) settle(version Version) {
	select {
	case d.settled <- version:
	default:
	}
}

func (d *Delivery) errMoved() error {
	const why = "partition %d of the consumer moved to another member, was reset, or is already acknowledged: continue with the next delivery"
	return foreseen(ErrRefused, fmt.Sprintf(why, d.Partition))
}
