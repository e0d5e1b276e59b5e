// A leaderboard: scores by player, and an index whose keys sort by descending score.

package main

import (
	"context"
	"fmt"
	"strings"

	"example.com/kv"
)

func leaderboard(ctx context.Context, client *kv.Client) error {
	for _, won := range []struct {
		name   string
		points int
	}{{"ada", 30}, {"bob", 50}, {"cy", 20}, {"dee", 10}, {"ada", 40}} {
		if err := score(ctx, client, won.name, won.points); err != nil {
			return err
		}
	}
	place := 0
	for entry, err := range client.Scan(ctx, kv.Prefix("{board}:rank:"), kv.Limit(3)) {
		if err != nil {
			return err
		}
		place++
		fmt.Printf("%d. %s %s\n", place, strings.SplitN(entry.Key, ":", 4)[3], entry.Value)
	}
	return nil
}

func score(ctx context.Context, client *kv.Client, name string, points int) error {
	rank := func(points int) string {
		return fmt.Sprintf("{board}:rank:%010d:%s", 9_999_999_999-int64(points), name)
	}
	_, err := client.Transact(ctx, func(ctx context.Context, tx *kv.Tx) error {
		before, err := number(tx.Get(ctx, "{board}:score:"+name))
		if err != nil {
			return err
		}
		total := fmt.Append(nil, before+points)
		tx.Delete(rank(before))
		tx.Put(rank(before+points), total)
		tx.Put("{board}:score:"+name, total)
		return nil
	})
	return err
}
