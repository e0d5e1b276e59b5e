// Operations whose keyspace or consumer group is deleted and created again, against a real node.

package kv_test

import (
	"context"
	"errors"
	"testing"

	"example.com/kv"
)

func TestRecreation(t *testing.T) {
	address := launchRealNode(t)
	admin := connectToRealNode(t, address)
	ctx, cancel := context.WithTimeout(t.Context(), 2*patience)
	defer cancel()
	// recreate leaves the keys a and b in a new keyspace.
	recreate := func(name string, kind kv.KeyspaceKind) {
		must(admin.DeleteKeyspace(ctx, name))
		keyspace := must(admin.CreateKeyspace(ctx, name, kv.KeyspaceOptions{Kind: kind, Shards: 1}))
		must(keyspace.Batch(ctx, kv.Put("a", nil), kv.Put("b", nil)))
	}
	// idle returns another client, which has cached the routes of a new keyspace.
	idle := func(t *testing.T, name string, kind kv.KeyspaceKind) *kv.Client {
		recreate(name, kind)
		client := connectToRealNode(t, address).Keyspace(name)
		must(client.Get(ctx, "a"))
		return client
	}

	t.Run("a new scan follows the name, and a scan in progress fails", func(t *testing.T) {
		client := idle(t, "scans", kv.RangeKeyspace)
		recreate("scans", kv.RangeKeyspace)
		var errs []error
		for entry, err := range client.Scan(ctx, kv.All(), kv.PageSize(1)) {
			if errs = append(errs, err); entry.Key == "a" {
				recreate("scans", kv.RangeKeyspace)
			}
		}
		equal(t, len(errs), 2)
		succeeds(t, errs[0])
		fails(t, errs[1], kv.ErrRefused, kv.NotApplied)
	})

	t.Run("a transaction scans a keyspace that has changed its kind", func(t *testing.T) {
		client := idle(t, "kinds", kv.HashKeyspace)
		recreate("kinds", kv.RangeKeyspace)
		must(client.Transact(ctx, func(ctx context.Context, tx *kv.Tx) error {
			equal(t, keysOf(must(tx.Scan(ctx, kv.All()))), "a b")
			return nil
		}))
	})

	t.Run("a rerun on a snapshot does not read the next keyspace", func(t *testing.T) {
		client, runs := idle(t, "bank", kv.HashKeyspace), 0
		_, err := client.Transact(ctx, func(ctx context.Context, tx *kv.Tx) error {
			must(tx.Get(ctx, "a"))
			if runs++; runs == 1 {
				must(client.Put(ctx, "a", nil))
			} else {
				recreate("bank", kv.HashKeyspace)
			}
			return errorOf(tx.Get(ctx, "b"))
		})
		fails(t, err, kv.ErrRefused, kv.NotApplied)
		mentions(t, err, "created again")
		equal(t, must(client.Get(ctx, "b")).Key, "b")
	})

	t.Run("a member takes part only while its group has the same definition", func(t *testing.T) {
		// replace keeps the member's claims, which only a race with its joining would.
		replace := func(definition string) {
			must(admin.Put(ctx, "consumer:{mails}", []byte(definition)))
			must(admin.ResetConsumer(ctx, "mails", nil))
		}
		member := must(admin.Consumer(ctx, "mails", kv.ConsumerConfig{Prefix: "order/", Partitions: 1, TTL: 10 * patience}))
		must(admin.Put(ctx, "order/1", nil))
		old := must(member.Next(ctx))
		replace("1 invoice/")
		position := must(admin.Get(ctx, "consumer:{mails}:part:0"))
		fails(t, old.Acknowledge(ctx), kv.ErrRefused, kv.NotApplied)
		must(admin.Put(ctx, "order/2", nil))
		err := errorOf(member.Next(ctx))
		fails(t, err, kv.ErrRefused, kv.NotApplied)
		mentions(t, err, "another prefix")
		equal(t, must(admin.Get(ctx, position.Key)).Version, position.Version)
		equal(t, must(admin.Count(ctx, kv.Prefix("consumer:{mails}:reader:0:"))), 0)

		equal(t, must(admin.DeleteConsumer(ctx, "mails")), true)
		eventually(t, func() bool { return errors.Is(errorOf(member.Next(ctx)), kv.ErrNotFound) })
		replace("1 order/")
		must(admin.Put(ctx, "order/3", nil))
		eventually(t, func() bool {
			delivery, err := member.Next(ctx)
			return err == nil && delivery.Events[0].Key == "order/3"
		})
	})
}
