// Ordered keys of Go's own types. The shared format is tested in vectors_test.go.

package kv_test

import (
	"math"
	"slices"
	"testing"
	"time"

	"example.com/kv"
)

func TestIntegersOfAllTypesSortByValue(t *testing.T) {
	var keys []string
	for _, n := range []any{int64(math.MinInt64), int32(-10), int8(-9), -1, 0, uint8(9), kv.Version(10), uint64(math.MaxUint64)} {
		keys = append(keys, must(kv.JoinKey(kv.Owner("ann"), n)))
	}
	if !slices.IsSorted(keys) || len(slices.Compact(keys)) != 8 {
		t.Fatal(keys)
	}
}

func TestPartsOfOtherTypesAreRefused(t *testing.T) {
	for _, part := range []any{nil, true, 1.5, []byte("a"), "\xff", new(time.Now())} {
		fails(t, errorOf(kv.JoinKey("a", part)), kv.ErrInvalidRequest, kv.NotApplied)
		fails(t, errorOf(kv.KeyPrefix("a", part)), kv.ErrInvalidRequest, kv.NotApplied)
	}
}
