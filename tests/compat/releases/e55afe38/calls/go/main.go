// Uses the calls that release e55afe38 added to the Go client, and prints OK.
package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"example.com/kv"
)

func main() {
	ctx := context.Background()
	client := must(kv.Connect(ctx, strings.Split(os.Getenv("KV_ENDPOINTS"), ","), kv.WithTimeout(time.Minute),
		kv.WithCA(must(os.ReadFile(os.Getenv("CA_FILE")))), kv.WithTokenFile(os.Getenv("TOKEN_FILE"))))
	defer client.Close()

	options := kv.KeyspaceOptions{Kind: kv.RangeKeyspace, SplitKeys: []string{"m"}, Replicas: 3, Retention: time.Hour}
	users := must(client.CreateKeyspace(ctx, "users", options))
	_, err := client.CreateKeyspace(ctx, "users", kv.KeyspaceOptions{Kind: kv.HashKeyspace, Shards: 1})
	equal(errors.Is(err, kv.ErrAlreadyExists), true)
	must(client.CreateKeyspace(ctx, "users", kv.KeyspaceOptions{Kind: kv.RangeKeyspace, IfNotExists: true}))
	all := must(client.Keyspaces(ctx))
	info := all[slices.IndexFunc(all, func(info kv.KeyspaceInfo) bool { return info.Name == "users" })]
	equal(info.Kind, kv.RangeKeyspace)
	equal([2]int{info.Shards, info.Replicas}, [2]int{2, 3})
	equal(info.Retention, time.Hour)

	for _, key := range []string{"ann:name", "ann:mail", "zoe:name"} {
		must(users.Put(ctx, key, []byte("1")))
	}
	var keys []string
	for entry, err := range users.Scan(ctx, kv.All(), kv.Matching("*:name")) {
		keys = append(keys, must(entry, err).Key)
	}
	equal(strings.Join(keys, " "), "ann:name zoe:name")
	equal(must(users.CountMatching(ctx, kv.All(), "ann:*")), 2)

	equal(must(client.DeleteKeyspace(ctx, "users")), true)
	equal(must(client.DeleteKeyspace(ctx, "nowhere")), false)
	fmt.Println("OK")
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
