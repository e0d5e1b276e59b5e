// Adds, required conditions, kept TTLs, reverse scans and timeouts of transactions, against a real node.

package kv_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"example.com/kv"
)

func rangeKeyspace(t *testing.T, client *kv.Client, name string) *kv.Client {
	return must(client.CreateKeyspace(t.Context(), name, kv.KeyspaceOptions{Kind: kv.RangeKeyspace, SplitKeys: []string{"m"}}))
}

func keysOf(entries []kv.Entry) string {
	var keys []string
	for _, entry := range entries {
		keys = append(keys, entry.Key)
	}
	return strings.Join(keys, " ")
}

func TestTransactions(t *testing.T) {
	ctx := t.Context()
	hashed := startRealNode(t)
	client := rangeKeyspace(t, hashed, "shop")
	put := func(keys ...string) {
		for _, key := range keys {
			must(client.Put(ctx, key, []byte("1")))
		}
	}
	// transact returns the number of runs, which it also passes to the function.
	transact := func(function func(tx *kv.Tx, run int) error) (runs int, err error) {
		_, err = client.Transact(ctx, func(_ context.Context, tx *kv.Tx) error {
			runs++
			return function(tx, runs)
		})
		return runs, err
	}

	t.Run("an add does not conflict, and its bound is final", func(t *testing.T) {
		equal(t, must(transact(func(tx *kv.Tx, _ int) error {
			tx.Add("stock", 2)
			return errorOf(client.Increment(ctx, "stock", 1))
		})), 1)
		runs, err := transact(func(tx *kv.Tx, _ int) error {
			must(tx.Get(ctx, "absent"))
			tx.Put("a-order", nil)
			tx.Add("stock", -2, kv.AtLeast(0))
			tx.Add("stock", -2, kv.AtLeast(0))
			return nil
		})
		fails(t, err, kv.ErrOutOfBounds, kv.NotApplied)
		bound, _ := errors.AsType[*kv.OutOfBoundsError](err)
		equal(t, fmt.Sprint(runs, bound.Operation, bound.Current), "1 1 1")
		equal(t, must(client.Get(ctx, "a-order")), nil)
		equal(t, string(must(client.Get(ctx, "stock")).Value), "3")
	})

	t.Run("a key with an add is not otherwise used", func(t *testing.T) {
		for _, misuse := range []func(*kv.Tx) error{
			func(tx *kv.Tx) error { return errorOf(tx.Get(ctx, "sum")) },
			func(tx *kv.Tx) error { return errorOf(tx.Scan(ctx, kv.Prefix("su"))) },
			func(tx *kv.Tx) error { return tx.PutKeepTTL(ctx, "sum", nil) },
			func(tx *kv.Tx) error { tx.Put("sum", nil); return nil },
			func(tx *kv.Tx) error { tx.Delete("sum"); return nil },
			func(tx *kv.Tx) error { tx.Put("other", nil); tx.Add("other", 1); return nil },
			func(tx *kv.Tx) error { tx.Add("other", 1, nil); return nil },
			func(tx *kv.Tx) error { tx.Require(kv.Condition{}); return nil },
		} {
			fails(t, errorOf(transact(func(tx *kv.Tx, _ int) error {
				tx.Add("sum", 1)
				return misuse(tx)
			})), kv.ErrInvalidRequest, kv.NotApplied)
		}
		equal(t, must(client.Get(ctx, "sum")), nil)
	})

	t.Run("a failed requirement is final, unless a read has changed too", func(t *testing.T) {
		lock := must(client.Lock(ctx, "report"))
		guarded := func(tx *kv.Tx, run int) error {
			must(tx.Get(ctx, "z-input"))
			if run == 1 {
				put("z-input")
			}
			tx.Require(lock.Guard())
			tx.Add("reports", 1)
			return nil
		}
		equal(t, must(transact(guarded)), 2)
		succeeds(t, lock.Release(ctx))
		runs, err := transact(guarded)
		fails(t, err, kv.ErrRefused, kv.NotApplied)
		equal(t, runs, 2)
		equal(t, string(must(client.Get(ctx, "reports")).Value), "1")
		equal(t, must(client.Transact(ctx, func(_ context.Context, tx *kv.Tx) error {
			tx.Require(kv.IfExists("reports"))
			return nil
		})), 0)
	})

	t.Run("a requirement hides no phantom", func(t *testing.T) {
		equal(t, must(transact(func(tx *kv.Tx, run int) error {
			must(tx.Scan(ctx, kv.Prefix("phantom/")))
			if run == 1 {
				put("phantom/1")
			}
			tx.Require(kv.IfExists("phantom/1"))
			return nil
		})), 2)
	})

	t.Run("a put keeps the TTL or lease of a key however it was read", func(t *testing.T) {
		lease := must(client.Lease(ctx, time.Hour))
		for _, key := range []string{"ttl/unread", "ttl/scanned", "ttl/deleted"} {
			must(client.Put(ctx, key, nil, kv.TTL(time.Hour)))
		}
		must(client.Put(ctx, "ttl/leased", nil, kv.Leased(lease.ID())))
		must(transact(func(tx *kv.Tx, run int) error {
			must(tx.Scan(ctx, kv.Prefix("ttl/s")))
			tx.Put("ttl/written", nil, kv.TTL(time.Hour))
			tx.Delete("ttl/deleted")
			for _, name := range []string{"unread", "scanned", "written", "deleted", "new", "leased"} {
				succeeds(t, tx.PutKeepTTL(ctx, "ttl/"+name, []byte("kept")))
			}
			if run == 1 {
				// The second run finds its keys prefetched.
				must(client.Expire(ctx, "ttl/unread", time.Hour))
			}
			return nil
		}))
		for name, expires := range map[string]bool{"unread": true, "scanned": true, "written": true, "deleted": false, "new": false} {
			left, exists, err := client.TimeToLive(ctx, "ttl/"+name)
			if err != nil || !exists || (left <= time.Hour) != expires {
				t.Error(name, left, exists, err)
			}
		}
		fails(t, errorOf(transact(func(tx *kv.Tx, _ int) error {
			return tx.PutKeepTTL(ctx, "lease:"+lease.ID().String(), nil)
		})), kv.ErrInvalidRequest, kv.NotApplied)
		equal(t, string(must(client.Get(ctx, "ttl/leased")).Value), "kept")
		succeeds(t, lease.Revoke(ctx))
		eventually(t, func() bool { return must(client.Get(ctx, "ttl/leased")) == nil })
	})

	t.Run("a reverse scan protects the keys from its last one", func(t *testing.T) {
		put("r2", "r4", "r6", "r8")
		for _, c := range []struct {
			inserted, found string
			runs            int
		}{{"r3", "r7 r6", 1}, {"r9", "r9 r7", 2}} {
			var found []kv.Entry
			equal(t, must(transact(func(tx *kv.Tx, run int) error {
				tx.Put("r7", nil)
				tx.Delete("r8")
				found = must(tx.ScanReverse(ctx, kv.Range("r1", "ra"), 2))
				if run == 1 {
					put(c.inserted)
				}
				return nil
			})), c.runs)
			equal(t, keysOf(found), c.found)
		}
		fails(t, errorOf(hashed.Transact(ctx, func(ctx context.Context, tx *kv.Tx) error {
			return errorOf(tx.ScanReverse(ctx, kv.Prefix("{tag}")))
		})), kv.ErrInvalidRequest, kv.NotApplied)
	})
}
