// Uses the calls that release 0.1.2 added to the Go client, and prints OK.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"
	"time"

	"example.com/kv"
)

var ctx = context.Background()

func main() {
	options := []kv.Option{
		kv.WithTokenFile(os.Getenv("TOKEN_FILE")),
		kv.WithCA(must(os.ReadFile(os.Getenv("CA_FILE")))),
		kv.WithTimeout(time.Minute),
	}
	client := must(kv.Connect(ctx, strings.Split(os.Getenv("KV_ENDPOINTS"), ","), options...))
	defer client.Close()
	orderedKeys()
	for _, use := range []func(*kv.Client){pages, userKeys, transactions, refusals, redelivery} {
		use(client.Keyspace("calls"))
	}
	fmt.Println("OK")
}

func keys(entries []kv.Entry) string {
	var found []string
	for _, entry := range entries {
		found = append(found, entry.Key)
	}
	return strings.Join(found, " ")
}

func orderedKeys() {
	joined := must(kv.JoinKey("a/b", time.Date(2030, time.January, 4, 17, 38, 5, 0, time.UTC), uint64(42), -1))
	equal(joined, "a%2Fb/20300104T173805.000000Z/00000000000000000042/-99999999999999999999")
	equal(must(kv.SplitKey(joined))[0], "a/b")
	equal(must(kv.KeyPrefix("a/b")), "a%2Fb/")
}

func pages(client *kv.Client) {
	for _, item := range []string{"item/1", "item/2", "item/3"} {
		must(client.Put(ctx, item, []byte("1")))
	}
	var first kv.Page = must(client.ScanPage(ctx, kv.Prefix("item/"), "", kv.Limit(2)))
	equal(keys(first.Entries), "item/1 item/2")
	last := must(client.ScanPage(ctx, kv.Prefix("item/"), first.Cursor, kv.Limit(2)))
	equal(keys(last.Entries), "item/3")
	equal(last.Cursor, "")
	_, err := client.ScanPage(ctx, kv.Prefix("i"), first.Cursor)
	equal(errors.Is(err, kv.ErrCursorMismatch), true)
}

func userKeys(client *kv.Client) {
	lease := must(client.Lease(ctx, time.Minute))
	equal(must(client.CountWith(ctx, kv.All())), 4)
	equal(must(client.CountWith(ctx, kv.All(), kv.UserKeysOnly())), 3)
	equal(must(client.CountWith(ctx, kv.All(), kv.UserKeysOnly(), kv.Matching("*/[12]"), kv.LeaderLease())), 2)
	equal(keys(must(client.ScanPage(ctx, kv.All(), "", kv.UserKeysOnly())).Entries), "item/1 item/2 item/3")
	equal(lease.Revoke(ctx), nil)
}

func transactions(client *kv.Client) {
	must(client.Put(ctx, "session", []byte("empty"), kv.TTL(time.Hour)))
	lock := must(client.Lock(ctx, "checkout", kv.ClaimTTL(time.Minute)))
	var newest []kv.Entry
	must(client.Transact(ctx, func(ctx context.Context, tx *kv.Tx) (err error) {
		tx.Require(lock.Guard())
		tx.Add("stock", 2, kv.AtLeast(0), kv.AtMost(5))
		tx.Add("visits", 1, kv.TTL(time.Hour))
		if err = tx.PutKeepTTL(ctx, "session", []byte("full")); err != nil {
			return err
		}
		newest, err = tx.ScanReverse(ctx, kv.Prefix("item/"), kv.Limit(2))
		return err
	}))
	equal(keys(newest), "item/3 item/2")
	for _, expiring := range []string{"session", "visits"} {
		left, exists, err := client.TimeToLive(ctx, expiring)
		equal(must(exists, err) && left != kv.Forever, true)
	}
	equal(lock.Release(ctx), nil)
}

func refusals(client *kv.Client) {
	_, err := client.Transact(ctx, func(_ context.Context, tx *kv.Tx) error {
		tx.Add("stock", -3, kv.AtLeast(0))
		return nil
	})
	var violation *kv.OutOfBoundsError
	equal(errors.As(err, &violation), true)
	equal(fmt.Sprintln(violation.Key, violation.Operation, violation.Current), "stock 0 2\n")

	_, err = client.Transact(ctx, func(_ context.Context, tx *kv.Tx) error {
		tx.Require(kv.IfAbsent("stock"))
		tx.Put("sold", []byte("1"))
		return nil
	})
	equal(errors.Is(err, kv.ErrRefused), true)
}

func redelivery(client *kv.Client) {
	mails := must(client.Consumer(ctx, "mails", kv.ConsumerConfig{Prefix: "order/", Partitions: 1}))
	must(client.Put(ctx, "order/1", []byte("paid")))
	first := must(mails.Next(ctx))
	equal(first.Attempt, 1)
	first.Release()
	second := must(mails.Next(ctx))
	equal(second.Attempt, 2)
	equal(second.Acknowledge(ctx), nil)
	equal(mails.Leave(ctx), nil)
}

func equal[T comparable](found, expected T) {
	if found != expected {
		panic(fmt.Sprintf("found %v, expected %v", found, expected))
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
