// Ends one run of a transaction: commits its writes, or validates its reads. Retries are in transaction.go.

package kv

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"

	"example.com/kv/internal/pb"
)

// needsCommit reports whether the run ends with a batch. Any other run can be repeated on a snapshot.
func (tx *Tx) needsCommit() bool {
	return len(tx.writes)+len(tx.adds)+len(tx.required) > 0
}

// commit sends the run as one batch. It reports a conflict if a read is no longer valid.
func (tx *Tx) commit(ctx context.Context) (version Version, conflicted bool, err error) {
	reads := tx.readConditions()
	steps := slices.Clone(reads)
	for _, condition := range tx.required {
		steps = append(steps, condition)
	}
	for _, key := range slices.Sorted(maps.Keys(tx.writes)) {
		steps = append(steps, tx.writes[key])
	}
	for _, add := range tx.adds {
		steps = append(steps, add)
	}
	result, err := tx.client.batch(ctx, tx.reserve, steps)
	if len(tx.writes)+len(tx.adds) == 0 {
		result.Version, err = 0, harmless(err)
	}
	if bound, ok := errors.AsType[*OutOfBoundsError](err); ok {
		bound.Operation -= len(tx.writes)
	} else if err != nil || result.Applied {
		return result.Version, false, err
	} else if required := result.FailedCondition - len(reads); required >= 0 && required < len(tx.required) {
		key := tx.required[required].message.GetKey()
		err = foreseen(ErrRefused, fmt.Sprintf("a required condition on key %q does not hold", key))
	} else {
		return 0, true, nil
	}
	if len(reads) == 0 {
		return 0, false, err
	}
	// The refusal is final only if the reads are valid. Across shards, a node may report either failure first.
	switch holds, unknown := tx.holdsAtOnce(ctx); {
	case unknown != nil:
		return 0, false, harmless(unknown)
	case !holds:
		return 0, true, nil
	default:
		return 0, false, err
	}
}

// readConditions hold if all keys are as they were read, and the scanned ranges have no others.
func (tx *Tx) readConditions() (steps []Step) {
	keys := slices.Collect(maps.Keys(tx.reads))
	for _, condition := range tx.required {
		// A range condition ignores the keys that other conditions name, so this one could hide a phantom.
		if key := string(condition.message.GetKey()); tx.wasScanned(key) {
			keys = append(keys, key)
		}
	}
	slices.Sort(keys)
	for _, key := range slices.Compact(keys) {
		if found := tx.reads[key]; found != nil {
			steps = append(steps, IfVersion(key, Version(found.GetCommitTimestamp())))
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
		return !sameVersion(entryOf(tx.reads[string(found.GetKey())]), entryOf(found))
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
	if !slices.EqualFunc(keys, now, func(key string, found *Entry) bool { return sameVersion(entryOf(tx.reads[key]), found) }) {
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
	result, err := tx.client.batch(ctx, tx.reserve, tx.readConditions())
	if errors.Is(err, ErrInvalidRequest) && !tx.needsCommit() {
		return false, nil
	}
	return result.Applied, err
}

func sameVersion(a, b *Entry) bool {
	return a == nil && b == nil || a != nil && b != nil && a.Version == b.Version
}
