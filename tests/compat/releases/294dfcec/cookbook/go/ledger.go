// Ledger: each transfer is one batch, which is applied at most once and never overdraws an account.

package main

import (
	"context"
	"errors"
	"fmt"

	"example.com/kv"
)

func ledger(ctx context.Context, client *kv.Client) error {
	if _, err := client.Put(ctx, "{bank}:account:ann", []byte("100")); err != nil {
		return err
	}
	for _, id := range []string{"t1", "t1", "t2"} {
		report, err := transfer(ctx, client, id, "ann", "bob", 60)
		if err != nil {
			return err
		}
		fmt.Printf("%s: %s\n", id, report)
	}
	return nil
}

func transfer(ctx context.Context, client *kv.Client, id, payer, payee string, amount int64) (string, error) {
	if amount <= 0 {
		return "", errors.New("the amount must be positive")
	}
	record := "{bank}:transfer:" + id
	paid, err := client.BatchWithValues(ctx,
		kv.IfAbsent(record),
		kv.Put(record, fmt.Appendf(nil, "%s %s %d", payer, payee, amount)),
		kv.Add("{bank}:account:"+payer, -amount, kv.AtLeast(0)),
		kv.Add("{bank}:account:"+payee, amount),
	)
	if account, ok := errors.AsType[*kv.OutOfBoundsError](err); ok {
		return fmt.Sprintf("%s holds only %d", account.Key, account.Current), nil
	}
	if err != nil {
		return "", err
	}
	if !paid.Applied {
		return "already applied", nil
	}
	return fmt.Sprintf("%s has %d, %s has %d", payer, paid.Values[0], payee, paid.Values[1]), nil
}
