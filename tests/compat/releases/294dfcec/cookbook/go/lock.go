// Workers increment a counter under a lock. The guard rejects the write of a worker that lost the lock during a pause.

package main

import (
	"context"
	"errors"
	"fmt"

	"example.com/kv"
	"golang.org/x/sync/errgroup"
)

func lock(ctx context.Context, client *kv.Client) error {
	var workers errgroup.Group
	for range 3 {
		workers.Go(func() error { return countUp(ctx, client) })
	}
	if err := workers.Wait(); err != nil {
		return err
	}
	count, err := number(client.Get(ctx, "report:count"))
	if err != nil {
		return err
	}
	fmt.Println("3 workers counted to", count)
	return nil
}

func countUp(ctx context.Context, client *kv.Client) (err error) {
	held, err := client.Lock(ctx, "report")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, held.Release(ctx)) }()
	count, err := number(client.Get(ctx, "report:count"))
	if err != nil {
		return err
	}
	result, err := client.Batch(ctx, held.Guard(), kv.Put("report:count", fmt.Append(nil, count+1)))
	if err == nil && !result.Applied {
		return errors.New("the lock was lost")
	}
	return err
}
