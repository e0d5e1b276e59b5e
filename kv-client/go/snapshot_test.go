// The release of snapshots, against a real node.

package kv_test

import (
	"testing"
	"time"

	"example.com/kv"
)

func TestAReleaseEndsOnlyItsOwnSnapshot(t *testing.T) {
	client, ctx := startRealNode(t), t.Context()
	first := must(client.PinSnapshot(ctx, time.Hour))
	second := must(client.PinSnapshot(ctx, time.Hour))
	must(client.Put(ctx, "a", nil))
	succeeds(t, client.ReleaseSnapshot(ctx, first))
	equal(t, errorOf(client.Get(ctx, "a", kv.At(first.At))) != nil, true)
	equal(t, must(client.Get(ctx, "a", kv.At(second.At))), nil)
}
