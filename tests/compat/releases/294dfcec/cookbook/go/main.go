// Cookbook runs one of the recipes of docs/develop/cookbook.md against the nodes in KV_ENDPOINTS: go run ./cookbook lock
//
// With `orders KEYSPACE COUNT`, the shop attempts COUNT orders in an empty range keyspace, and leaves its data there.
package main

import (
	"cmp"
	"context"
	"errors"
	"log"
	"os"
	"strconv"
	"time"

	"example.com/kv"
)

// requestTimeout lets the client's retries outlast the failure of a node.
const requestTimeout = time.Minute

type recipe struct {
	run func(context.Context, *kv.Client) error
	// keys are deleted before and after the recipe runs.
	keys []kv.Keys
}

var recipes = map[string]recipe{
	"lock":          {lock, []kv.Keys{kv.Key("report:count")}},
	"queue":         {queue, []kv.Keys{kv.Prefix("{jobs}:")}},
	"cache":         {cache, []kv.Keys{kv.Key("cache:price:7")}},
	"leaderboard":   {leaderboard, []kv.Keys{kv.Prefix("{board}:")}},
	"configuration": {configuration, []kv.Keys{kv.Key("config:timeout")}},
	"outbox":        {outbox, []kv.Keys{kv.Key("order:1001"), kv.Key("order:1002"), kv.Prefix("{outbox}:")}},
	"orders":        {orders, nil},
	"ledger":        {ledger, []kv.Keys{kv.Key("{bank}:account:ann"), kv.Key("{bank}:account:bob"), kv.Key("{bank}:transfer:t1")}},
}

func main() {
	log.SetFlags(0)
	chosen, ok := choose(os.Args[1:])
	if !ok {
		log.Fatal("say one of: lock queue cache leaderboard configuration outbox ledger orders [KEYSPACE COUNT]")
	}
	if err := cook(context.Background(), chosen); err != nil {
		log.Fatal(err)
	}
}

func choose(arguments []string) (chosen recipe, ok bool) {
	switch {
	case len(arguments) == 1:
		chosen, ok = recipes[arguments[0]]
	case len(arguments) == 3 && arguments[0] == "orders":
		count, err := strconv.Atoi(arguments[2])
		chosen.run = func(ctx context.Context, client *kv.Client) error {
			return runShop(ctx, client.Keyspace(arguments[1]), count)
		}
		ok = err == nil && count > 0
	}
	return chosen, ok
}

func cook(ctx context.Context, r recipe) error {
	client, err := kv.Connect(ctx, []string{cmp.Or(os.Getenv("KV_ENDPOINTS"), "127.0.0.1:7001")}, kv.WithTimeout(requestTimeout))
	if err != nil {
		return err
	}
	defer client.Close()
	if err := deleteAll(ctx, client, r.keys); err != nil {
		return err
	}
	return errors.Join(r.run(ctx, client), deleteAll(ctx, client, r.keys))
}

func deleteAll(ctx context.Context, client *kv.Client, all []kv.Keys) error {
	for _, keys := range all {
		for entry, err := range client.Scan(ctx, keys, kv.KeysOnly()) {
			if err != nil {
				return err
			}
			if _, err := client.Delete(ctx, entry.Key); err != nil {
				return err
			}
		}
	}
	return nil
}

// number parses the result of Get. A missing key counts as 0.
func number(entry *kv.Entry, err error) (int, error) {
	if entry == nil {
		return 0, err
	}
	return strconv.Atoi(string(entry.Value))
}
