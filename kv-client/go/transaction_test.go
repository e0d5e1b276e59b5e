// The error of a transaction that times out after conflicts.

package kv

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"
)

func TestATimeoutNamesTheConflictsBeforeIt(t *testing.T) {
	passed, cancel := context.WithTimeout(t.Context(), 0)
	defer cancel()
	distant, cancel := context.WithTimeout(t.Context(), time.Hour)
	defer cancel()
	cutOff := &Error{Reason: ErrDeadlineExceeded, Outcome: NotApplied, Attempts: 1, Message: "no response"}
	retried := &Error{Reason: ErrDeadlineExceeded, Outcome: NotApplied, Attempts: 4, Message: "no leader"}
	own := errors.New("the function's error")
	const conflicts = "kv: the transaction conflicted with concurrent writes in 3 runs and did not commit within 5s: " +
		"reduce contention on its keys, or use Add for counters"

	for cause, err := range map[string]error{
		"":                                     cutOff,
		"; the last request failed: no leader": retried,
		": the function's error: kv: no response": fmt.Errorf("%w: %w", own, cutOff),
	} {
		got := explainTimeout(passed, err, 3, 5*time.Second)
		if got.Error() != conflicts+cause || !errors.Is(got, context.DeadlineExceeded) || errors.Is(got, own) != strings.Contains(cause, "function") {
			t.Errorf("%v is explained as %v", err, got)
		}
	}
	for _, c := range []struct {
		ctx       context.Context
		err       error
		conflicts int
	}{
		{passed, nil, 3},
		{passed, own, 3},
		{passed, cutOff, 0},
		{distant, cutOff, 3},
		{passed, &Error{Reason: ErrDeadlineExceeded, Outcome: Unknown}, 3},
		{passed, &Error{Reason: ErrRefused, Outcome: NotApplied}, 3},
	} {
		if got := explainTimeout(c.ctx, c.err, c.conflicts, time.Second); got != c.err {
			t.Errorf("%v is explained as %v", c.err, got)
		}
	}
}
