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
	// retryPauseMax bounds the pause between a request's attempts, and so how long before its deadline it may give up.
	retryPauseMax = time.Second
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
	timeout := time.Until(c.scope.Deadline(ctx))
	tx := c.newTx()
	// Also if the function panics.
	defer func() { tx.endTurn() }()
	for runs := 1; ; runs++ {
		version, conflicted, err := tx.run(ctx, run)
		if !conflicted {
			return version, explainTimeout(ctx, err, runs-1, timeout)
		}
		if tx.reserve == 0 {
			c.scope.Pool.Sleep(ctx, rand.N(min(time.Millisecond<<min(runs, 7), runPauseMax)))
		}
		tx.endTurn()
		if tx, err = c.prepareRerun(ctx, tx); err != nil {
			return 0, explainTimeout(ctx, err, runs, timeout)
		}
	}
}

// explainTimeout names the conflicts that have used up a transaction's time, wherever its deadline then passed. It
// returns other errors unchanged.
func explainTimeout(ctx context.Context, err error, conflicts int, timeout time.Duration) error {
	last, ok := errors.AsType[*Error](err)
	if conflicts == 0 || !ok || last.Reason != ErrDeadlineExceeded || last.Outcome == Unknown {
		return err
	}
	deadline, _ := ctx.Deadline()
	left := time.Until(deadline)
	if left > retryPauseMax {
		// The function has made a call with an earlier deadline of its own.
		return err
	}
	const format = "the transaction conflicted with concurrent writes in %d runs and did not commit within %v: " +
		"reduce contention on its keys, or use Add for counters"
	message := fmt.Sprintf(format, conflicts, timeout.Round(time.Millisecond))
	if err != error(last) {
		// The caller may look for the function's own error.
		return fmt.Errorf("kv: %s: %w", message, err)
	}
	// Unless the deadline has merely cut off its first attempt, the last request has a cause of its own.
	if last.Attempts > 1 || left > 0 {
		message += "; the last request failed: " + last.Message
	}
	return &Error{Reason: ErrDeadlineExceeded, Outcome: NotApplied, Attempts: conflicts, Message: message}
}

// run calls the function and commits. It reports a conflict if a key that it read has changed.
func (tx *Tx) run(ctx context.Context, function func(context.Context, *Tx) error) (version Version, conflicted bool, err error) {
	own := function(ctx, tx)
	tx.mu.Lock()
	tx.ended = true
	tx.mu.Unlock()
	if own == nil {
		own = tx.misuse
	}
	_, isOurs := errors.AsType[*Error](own)
	if err := tx.client.over(ctx); err != nil && !isOurs {
		return 0, false, err
	}
	if own == nil && tx.needsCommit() && !tx.outdated {
		return tx.commit(ctx)
	}
	holds, err := tx.holds(ctx)
	if err != nil && !isOurs {
		// What the function went by may never have been so.
		return 0, false, harmless(err)
	}
	return 0, err == nil && !holds, own
}

// prepareRerun returns the run that follows a conflict. A read-only run gets a snapshot. Others wait for their turn to
// have the keys of the last run, which are prefetched. Even beside an error, the caller must end the new run's turn.
func (c *Client) prepareRerun(ctx context.Context, last *Tx) (*Tx, error) {
	next := c.newTx()
	advised, cancel := context.WithTimeout(ctx, advice)
	defer cancel()
	if !last.needsCommit() {
		// Without a snapshot, the run is validated like the first.
		if scope, failure := c.scope.Bind(advised); failure == nil {
			// A run on a snapshot is not validated, so it must not read a later keyspace of this name.
			bound := &Client{scope: scope}
			if at, err := bound.Snapshot(advised, time.Until(c.scope.Deadline(ctx))); err == nil {
				next.client, next.mode = bound, At(at)
			}
		}
		return next, c.over(ctx)
	}
	alone, firsts := last.needed()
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
			next.ahead[key] = found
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
