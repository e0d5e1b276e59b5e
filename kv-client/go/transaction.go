// Serializable transactions with optimistic concurrency control.
//
// A transaction records its reads and buffers its writes. It commits by sending the writes as one batch, conditional on
// the reads being unchanged. On a conflict, the function runs again until the deadline.
//
// Invariants: nothing is written unless all reads are valid at commit; an error from the caller's function is
// propagated only if its reads were consistent.

package kv

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"time"

	"example.com/kv/internal/execute"
	"example.com/kv/internal/pb"
	"golang.org/x/sync/errgroup"
)

const (
	// runPauseMax is the longest wait before a transaction runs again.
	runPauseMax = 100 * time.Millisecond
	// advice is how long a transaction waits at most for what only helps it.
	advice = 2 * time.Second
	// heldMax is the most keys that are held for a transaction that runs again. One with more takes its chances.
	heldMax = 32
)

// Transact runs a function as a serializable transaction. It returns the version of the written keys, or 0 if nothing
// was written.
//
// The function is retried on a conflict, so it should have no side effects, and variables that it sets are valid only
// after Transact succeeds. If the function returns an error, nothing is written, and Transact returns that error
// provided that the reads were consistent. All retries share one request timeout, which also ends the function's
// context.
func (c *Client) Transact(ctx context.Context, run func(context.Context, *Tx) error) (Version, error) {
	if run == nil {
		return 0, invalid("function", "is nil")
	}
	ctx, cancel := c.request(ctx)
	defer cancel()
	if err := c.over(ctx); err != nil {
		return 0, err
	}
	tx := c.newTx()
	// Also if the function panics.
	defer func() { tx.endTurn() }()
	for runs := 1; ; runs++ {
		version, again, err := tx.run(ctx, run)
		if !again {
			return version, err
		}
		if tx.reserve == 0 {
			c.scope.Pool.Sleep(ctx, rand.N(min(time.Millisecond<<min(runs, 7), runPauseMax)))
		}
		tx.endTurn()
		if tx, err = tx.again(ctx); errors.Is(err, ErrDeadlineExceeded) {
			message := fmt.Sprintf("the transaction timed out after %d runs, each of which conflicted with concurrent writes", runs)
			return 0, &Error{Reason: ErrDeadlineExceeded, Outcome: NotApplied, Attempts: runs, Message: message}
		} else if err != nil {
			return 0, err
		}
	}
}

// run calls the function and commits; again tells that something which it read has changed.
func (tx *Tx) run(ctx context.Context, function func(context.Context, *Tx) error) (version Version, again bool, err error) {
	own := function(ctx, tx)
	tx.mu.Lock()
	tx.ended = true
	tx.mu.Unlock()
	_, isOurs := errors.AsType[*Error](own)
	if err := tx.client.over(ctx); err != nil && !isOurs {
		return 0, false, err
	}
	if own == nil && len(tx.writes) > 0 && !tx.outdated {
		steps := tx.conditions()
		for _, key := range slices.Sorted(maps.Keys(tx.writes)) {
			steps = append(steps, tx.writes[key])
		}
		result, err := tx.client.batch(ctx, tx.reserve, steps)
		return result.Version, err == nil && !result.Applied, err
	}
	holds, err := tx.holds(ctx)
	if err != nil && !isOurs {
		// What the function went by may never have been so.
		return 0, false, harmless(err)
	}
	return 0, err == nil && !holds, own
}

// again prepares the next run. One that only read gets a snapshot. Others wait until it is their turn to have the keys of
// this run, which are read ahead. It gives a transaction also with an error, whose turn is to be ended.
func (tx *Tx) again(ctx context.Context) (*Tx, error) {
	c := tx.client
	next := c.newTx()
	advised, cancel := context.WithTimeout(ctx, advice)
	defer cancel()
	if len(tx.writes) == 0 {
		// Where no snapshot can be had now it tries as before.
		if at, err := c.Snapshot(advised, time.Until(c.scope.Deadline(ctx))); err == nil {
			next.mode = At(at)
		}
		return next, c.over(ctx)
	}
	alone, firsts := tx.needed()
	if len(alone)+len(firsts) > heldMax {
		return next, c.over(ctx)
	}
	next.reserve = rand.Uint64() | 1
	c.takeTurn(advised, next.reserve, slices.Compact(slices.Sorted(slices.Values(slices.Concat(alone, firsts)))))
	var reads errgroup.Group
	for _, key := range alone {
		reads.Go(func() error {
			found, err := c.get(ctx, key, Linearizable(), next.reserve)
			next.mu.Lock()
			defer next.mu.Unlock()
			next.ahead[key] = entryOf(found)
			return err
		})
	}
	if err := reads.Wait(); err != nil {
		return next, err
	}
	return next, c.over(ctx)
}

// needed is what the next run is likely to need for itself. A range is named by its first key, whichever keys it holds
// by then.
func (tx *Tx) needed() (alone, firsts []string) {
	alone = slices.AppendSeq(slices.Collect(maps.Keys(tx.reads)), maps.Keys(tx.writes))
	slices.Sort(alone)
	for _, scanned := range tx.ranges {
		firsts = append(firsts, max(scanned.Start, "\x00"))
	}
	return slices.DeleteFunc(slices.Compact(alone), tx.wasScanned), firsts
}

// takeTurn waits for it, or ends it if there are no keys. If that fails the transaction takes its chances, or its turn
// runs out.
func (c *Client) takeTurn(ctx context.Context, reserve uint64, keys []string) {
	// All ask the same node.
	_, _ = c.scope.Execute(ctx, execute.Read, execute.Target{}, func(header *pb.RequestHeader) *pb.PipelineCall {
		header.Reserve = reserve
		return &pb.PipelineCall{Request: &pb.PipelineCall_TakeTurn{TakeTurn: &pb.TakeTurnRequest{Header: header, Keys: asBytes(keys)}}}
	})
}

// endTurn lets others have theirs, and does not wait for the answer.
func (tx *Tx) endTurn() {
	if tx.reserve == 0 {
		return
	}
	tx.client.scope.Pool.Go(func(ctx context.Context) {
		ctx, cancel := context.WithTimeout(ctx, advice)
		defer cancel()
		tx.client.takeTurn(ctx, tx.reserve, nil)
	})
}

// conditions say that keys are as they were read, and that ranges hold no others.
func (tx *Tx) conditions() (steps []Step) {
	for _, key := range slices.Sorted(maps.Keys(tx.reads)) {
		if found := tx.reads[key]; found != nil {
			steps = append(steps, IfVersion(key, found.Version))
		} else {
			steps = append(steps, IfAbsent(key))
		}
	}
	for _, scanned := range tx.ranges {
		expected := &pb.Condition_NoOthersBefore{NoOthersBefore: []byte(scanned.End)}
		steps = append(steps, Condition{&pb.Condition{Key: []byte(scanned.Start), Expected: expected}})
	}
	return steps
}

// holds tells whether all that was read was so at one moment. What one request read was, and so was a snapshot.
func (tx *Tx) holds(ctx context.Context) (bool, error) {
	switch {
	case tx.outdated:
		return false, nil
	case tx.requests < 2 || tx.mode != Linearizable():
		return true, nil
	case len(tx.ranges) > 0:
		return tx.holdsAtOnce(ctx)
	}
	keys := slices.Sorted(maps.Keys(tx.reads))
	present := 0
	for _, found := range tx.reads {
		if found != nil {
			present++
		}
	}
	now, err := tx.client.getTogether(ctx, keys, Linearizable())
	if errors.Is(err, errCrossShard) || isTooMuch(err) {
		return tx.holdsApart(ctx, keys, present == len(keys))
	}
	return len(now) == present && !slices.ContainsFunc(now, func(found *pb.KeyValue) bool {
		return !sameVersion(tx.reads[string(found.GetKey())], entryOf(found))
	}), err
}

// holdsApart is of keys that are read again at different moments. One that has the same version twice had it all the
// while, so all had when the first was read again. One that was absent twice may have come and gone: then the shards are
// asked to look at one moment, as for a write.
func (tx *Tx) holdsApart(ctx context.Context, keys []string, allExist bool) (bool, error) {
	now, err := tx.client.GetMany(ctx, keys)
	if err != nil {
		return false, err
	}
	if !slices.EqualFunc(keys, now, func(key string, found *Entry) bool { return sameVersion(tx.reads[key], found) }) {
		return false, nil
	}
	if allExist {
		return true, nil
	}
	return tx.holdsAtOnce(ctx)
}

// holdsAtOnce asks the shards' logs. Of more than a request may hold it is not known: a transaction that does not write
// then reads a snapshot.
func (tx *Tx) holdsAtOnce(ctx context.Context) (bool, error) {
	result, err := tx.client.batch(ctx, tx.reserve, tx.conditions())
	if errors.Is(err, ErrInvalidRequest) && len(tx.writes) == 0 {
		return false, nil
	}
	return result.Applied, err
}

func sameVersion(a, b *Entry) bool {
	return a == nil && b == nil || a != nil && b != nil && a.Version == b.Version
}
