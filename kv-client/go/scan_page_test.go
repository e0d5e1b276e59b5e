// Pages and their cursors, against a real node.

package kv_test

import (
	"fmt"
	"slices"
	"testing"

	"example.com/kv"
)

func TestPagesListEachKeyOnceInAnyClient(t *testing.T) {
	address := launchRealNode(t)
	ctx, clients := t.Context(), []*kv.Client{connectToRealNode(t, address), connectToRealNode(t, address)}
	rangeKeyspace(t, clients[0], "ranged")
	var puts []kv.Step
	var users []string
	for n := range 25 {
		users = append(users, fmt.Sprintf("%c/user", 'a'+n))
		puts = append(puts, kv.Put(users[n], nil), kv.Put(users[n]+"/other", nil))
	}
	list := func(keyspace string, options ...kv.ScanOption) (keys []string) {
		var page kv.Page
		for n, size := range []int{10, 10, 5} {
			options := append(options, kv.Limit(10), kv.Matching("*user"))
			page = must(clients[n%2].Keyspace(keyspace).ScanPage(ctx, kv.All(), page.Cursor, options...))
			equal(t, len(page.Entries), size)
			for _, entry := range page.Entries {
				keys = append(keys, entry.Key)
			}
		}
		equal(t, page.Cursor, "")
		return keys
	}
	must(clients[0].Batch(ctx, puts...))
	must(clients[0].Keyspace("ranged").Batch(ctx, puts...))
	equal(t, fmt.Sprint(slices.Sorted(slices.Values(list("default")))), fmt.Sprint(users))
	equal(t, fmt.Sprint(list("ranged", kv.PageSize(3))), fmt.Sprint(users))
	slices.Reverse(users)
	equal(t, fmt.Sprint(list("ranged", kv.Reverse())), fmt.Sprint(users))

	cursor := must(clients[0].ScanPage(ctx, kv.All(), "", kv.Limit(1))).Cursor
	fails(t, errorOf(clients[0].ScanPage(ctx, kv.Prefix("a"), cursor)), kv.ErrCursorMismatch, kv.NotApplied)
}
