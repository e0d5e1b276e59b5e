// Cache-aside: computes a value on a miss and caches it for a minute.

package main

import (
	"context"
	"fmt"
	"time"

	"example.com/kv"
)

func cache(ctx context.Context, client *kv.Client) error {
	price := 42
	show := func() error {
		value, how, err := cached(ctx, client, "cache:price:7", func() []byte { return fmt.Append(nil, price) })
		if err == nil {
			fmt.Printf("price:7 is %s (%s)\n", value, how)
		}
		return err
	}
	for range 2 {
		if err := show(); err != nil {
			return err
		}
	}
	price = 43
	if _, err := client.Delete(ctx, "cache:price:7"); err != nil {
		return err
	}
	return show()
}

func cached(ctx context.Context, client *kv.Client, key string, compute func() []byte) (value []byte, how string, err error) {
	entry, err := client.Get(ctx, key)
	if err != nil {
		return nil, "", err
	}
	if entry != nil {
		return entry.Value, "cached", nil
	}
	value = compute()
	stored, err := client.CompareAndSet(ctx, kv.IfAbsent(key), value, kv.TTL(time.Minute))
	if stored.Current != nil {
		// Another client stored a value first. Use it, so that all clients agree.
		return stored.Current.Value, "cached", nil
	}
	return value, "computed", err
}
