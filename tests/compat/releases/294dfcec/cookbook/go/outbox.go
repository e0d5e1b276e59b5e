// Transactional outbox: writes an order and its message atomically. A relay delivers each message at least once.

package main

import (
	"context"
	"errors"
	"fmt"

	"example.com/kv"
)

func outbox(ctx context.Context, client *kv.Client) error {
	for _, id := range []string{"1001", "1002", "1001"} {
		placed, err := client.Batch(ctx,
			kv.IfAbsent("order:"+id),
			kv.Put("order:"+id, []byte("open")),
			kv.Put("{outbox}:"+id, []byte("order "+id+" was placed")),
		)
		if err != nil {
			return err
		}
		if !placed.Applied {
			fmt.Println("order", id, "was placed before")
		}
	}
	return relay(ctx, client)
}

func relay(ctx context.Context, client *kv.Client) (err error) {
	held, err := client.Lock(ctx, "outbox")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, held.Release(ctx)) }()
	for message, err := range client.Scan(ctx, kv.Prefix("{outbox}:")) {
		if err != nil {
			return err
		}
		fmt.Printf("sent: %s\n", message.Value)
		done, err := client.Batch(ctx, held.Guard(), kv.Delete(message.Key))
		if err != nil {
			return err
		}
		if !done.Applied {
			return errors.New("another relay has taken over")
		}
	}
	fmt.Println("the outbox is empty")
	return nil
}
