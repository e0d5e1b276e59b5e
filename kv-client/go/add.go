// The bounded add of a batch: its options, its results and its error.

package kv

import (
	"context"
	"fmt"

	"example.com/kv/internal/pb"
)

// AddOption is an option of [Add]: [AtLeast], [AtMost], or an [Expiry], which applies only if the add creates the key.
type AddOption interface {
	applyToAdd(*pb.AddOperation) error
}

// AtLeast is the lowest sum that an [Add] permits.
type AtLeast int64

// AtMost is the highest sum that an [Add] permits.
type AtMost int64

func (bound AtLeast) applyToAdd(add *pb.AddOperation) error {
	add.Min = (*int64)(&bound)
	return nil
}

func (bound AtMost) applyToAdd(add *pb.AddOperation) error {
	add.Max = (*int64)(&bound)
	return nil
}

func (e Expiry) applyToAdd(add *pb.AddOperation) error {
	add.Expiry = e.message
	return e.err
}

// Add adds to a counter in a batch, like [Client.Increment], without conflicting with other adds. If the conditions
// hold but the sum is outside its bounds, the whole batch fails with an [*OutOfBoundsError]. It needs feature level 24.
func Add(key string, delta int64, options ...AddOption) Operation {
	add := &pb.AddOperation{Key: []byte(key), Delta: delta}
	message := &pb.WriteOperation{Operation: &pb.WriteOperation_Add{Add: add}}
	for i, option := range options {
		if option == nil {
			return Operation{key, message, invalid("options", "number %d is nil", i)}
		}
		if err := option.applyToAdd(add); err != nil {
			return Operation{key, message, err}
		}
	}
	return Operation{key, message, nil}
}

// Added is the result of a batch with the new values of its counters.
type Added struct {
	Result
	// Values has the counter's value after each Add, in order. It is empty if a condition failed.
	Values []int64
}

// BatchWithValues is like [Client.Batch], and also returns the sum of each [Add].
func (c *Client) BatchWithValues(ctx context.Context, steps ...Step) (Added, error) {
	return c.batch(ctx, 0, steps)
}

// OutOfBoundsError describes the first [Add] of a batch whose sum would have been outside its bounds. Nothing was
// written.
type OutOfBoundsError struct {
	// Key is the counter's key.
	Key string
	// Operation is the add's index among the operations of a batch, or among the adds of a transaction.
	Operation int
	// Current is the counter's value before this add.
	Current int64

	message  string
	attempts int
}

// Error returns a message that names the key and the bound.
func (e *OutOfBoundsError) Error() string {
	return e.Unwrap().Error()
}

// Unwrap returns an [*Error] with the reason [ErrOutOfBounds].
func (e *OutOfBoundsError) Unwrap() error {
	return &Error{Reason: ErrOutOfBounds, Outcome: NotApplied, Attempts: e.attempts, Message: e.message}
}

func outOfBounds(violation *pb.BoundViolation, operations []*pb.WriteOperation, attempts int) error {
	var add *pb.AddOperation
	if violation.GetOperation() < uint32(len(operations)) {
		add = operations[violation.GetOperation()].GetAdd()
	}
	key := string(violation.GetKey())
	current := violation.GetCurrent()
	bound := fmt.Sprint("maximum is ", add.GetMax())
	if add != nil && add.Min != nil && current+add.GetDelta() < add.GetMin() {
		bound = fmt.Sprint("minimum is ", add.GetMin())
	}
	message := fmt.Sprintf("cannot add %d to key %q: it holds %d, and the %s", add.GetDelta(), key, current, bound)
	return &OutOfBoundsError{key, int(violation.GetOperation()), current, message, attempts}
}
