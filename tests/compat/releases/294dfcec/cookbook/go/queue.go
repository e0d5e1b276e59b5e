// A FIFO work queue. A job becomes available again if its worker dies.

package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"example.com/kv"
)

type job struct {
	name       string
	key, claim string
	claimed    kv.Version
}

func queue(ctx context.Context, client *kv.Client) error {
	for _, name := range []string{"resize", "mail"} {
		if err := push(ctx, client, name); err != nil {
			return err
		}
	}
	if err := takeAndDie(ctx, client); err != nil {
		return err
	}
	return work(ctx, client)
}

func push(ctx context.Context, client *kv.Client, name string) error {
	_, err := client.Transact(ctx, func(ctx context.Context, tx *kv.Tx) error {
		tail, err := number(tx.Get(ctx, "{jobs}:tail"))
		if err != nil {
			return err
		}
		tx.Put("{jobs}:tail", fmt.Append(nil, tail+1))
		tx.Put(fmt.Sprintf("{jobs}:job:%020d", tail+1), []byte(name))
		return nil
	})
	return err
}

// take claims the first unclaimed job under the worker's lease. It returns nil if there is none.
func take(ctx context.Context, client *kv.Client, worker *kv.Lease) (*job, error) {
	for entry, err := range client.Scan(ctx, kv.Prefix("{jobs}:job:")) {
		if err != nil {
			return nil, err
		}
		claim := strings.Replace(entry.Key, ":job:", ":claim:", 1)
		// Another worker may have finished the job since the scan.
		result, err := client.Batch(ctx, kv.IfExists(entry.Key), kv.IfAbsent(claim), kv.Put(claim, nil, kv.Leased(worker.ID())))
		if err != nil {
			return nil, err
		}
		if result.Applied {
			return &job{string(entry.Value), entry.Key, claim, result.Version}, nil
		}
	}
	return nil, nil
}

func work(ctx context.Context, client *kv.Client) (err error) {
	worker, err := client.Lease(ctx, 10*time.Second)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, worker.Revoke(ctx)) }()
	for {
		taken, err := take(ctx, client, worker)
		if err != nil {
			return err
		}
		if taken == nil {
			fmt.Println("the queue is empty")
			return nil
		}
		finished, err := client.Batch(ctx, kv.IfVersion(taken.claim, taken.claimed), kv.Delete(taken.key), kv.Delete(taken.claim))
		if err != nil {
			return err
		}
		if finished.Applied {
			fmt.Println("second worker did", taken.name)
		}
	}
}

// takeAndDie returns once the cluster has deleted the claim.
func takeAndDie(ctx context.Context, client *kv.Client) error {
	worker, err := client.Lease(ctx, 10*time.Second)
	if err != nil {
		return err
	}
	taken, err := take(ctx, client, worker)
	if taken == nil {
		return errors.Join(err, worker.Revoke(ctx))
	}
	claim, err := client.Watch(ctx, kv.Key(taken.claim))
	if err != nil {
		return err
	}
	defer claim.Close()
	if err := worker.Revoke(ctx); err != nil {
		return err
	}
	fmt.Printf("first worker took %s, and died\n", taken.name)
	for commit, err := range claim.Commits(ctx) {
		if err != nil || commit.Events[0].Deleted {
			return err
		}
	}
	return nil
}
