// Reads of many keys.

package kv_test

import (
	"context"
	"fmt"
	"strconv"
	"testing"

	"example.com/kv"
)

func TestAReadAsks48ShardsOfThreeNodesAtOnce(t *testing.T) {
	f := startFake(t, "3 shards=48")
	client := connect(t, f.endpoints)
	for n := range 48 {
		f.tell(fmt.Sprintf("reply n%d hold", n%3+1))
	}
	keys := make([]string, 1000)
	for n := range keys {
		keys[n] = strconv.Itoa(n)
	}
	ctx, cancel := context.WithCancel(t.Context())
	read := begin(func() error { return errorOf(client.GetMany(ctx, keys)) })
	equal(t, len(f.tell("sent 48").Sent), 48)
	cancel()
	fails(t, await(t, read), kv.ErrCancelled, kv.NotApplied)
}
