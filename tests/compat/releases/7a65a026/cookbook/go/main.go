// Cookbook runs one of the recipes of docs/develop/cookbook.md against the nodes in KV_ENDPOINTS: go run ./cookbook lock
package main

import (
	"cmp"
	"context"
	"errors"
	"log"
	"os"
	"strconv"

	"example.com/kv"
)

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
	"ledger":        {ledger, []kv.Keys{kv.Key("{bank}:account:ann"), kv.Key("{bank}:account:bob"), kv.Key("{bank}:transfer:t1")}},
}

func main() {
	log.SetFlags(0)
	if len(os.Args) != 2 || recipes[os.Args[1]].run == nil {
		log.Fatal("say one of: lock queue cache leaderboard configuration outbox ledger")
	}
	if err := cook(context.Background(), recipes[os.Args[1]]); err != nil {
		log.Fatal(err)
	}
}

func cook(ctx context.Context, r recipe) error {
	client, err := kv.Connect(ctx, []string{cmp.Or(os.Getenv("KV_ENDPOINTS"), "127.0.0.1:7001")})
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
