// Runs go-redis as a Sentinel client. test_sentinel.py says how it is run.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/redis/go-redis/v9"
)

const (
	writesMax = 20_000
	pause     = 50 * time.Millisecond
)

func main() {
	name := os.Args[1]
	timeout, err := time.ParseDuration(os.Args[2] + "ms")
	if err != nil {
		log.Fatal(err)
	}
	options := &redis.FailoverOptions{
		MasterName:    "mymaster",
		SentinelAddrs: strings.Split(os.Getenv("REDIS_URL"), ","),
		ReadTimeout:   timeout,
	}
	if name == "juicefs" {
		// JuiceFS's defaults. The retries outlast the dial timeout, so the client keeps asking a dead sentinel.
		options.MaxRetries = 10
		options.MinRetryBackoff = 20 * time.Millisecond
		options.MaxRetryBackoff = 10 * time.Second
		options.ReadTimeout = 30 * time.Second
		options.WriteTimeout = 5 * time.Second
	}
	client := redis.NewFailoverClient(options)
	for range writesMax {
		if err := client.Incr(context.Background(), name).Err(); err != nil {
			fmt.Println("error", err)
		} else {
			fmt.Println("done", time.Now().UnixMilli())
		}
		time.Sleep(pause)
	}
}
