// Uses the calls that release 07e7b54f added to the Go client, and prints OK.
package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"example.com/kv"
	"example.com/kv/kvotel"
	"go.opentelemetry.io/otel"
)

var ctx = context.Background()

func main() {
	var puts atomic.Int64
	var hook kv.Hook = func(_ context.Context, request kv.RequestInfo) (kv.TraceContext, func(kv.RequestResult)) {
		return kv.TraceContext{}, func(result kv.RequestResult) {
			isPut := request.Operation == "put" && request.Keyspace == "calls"
			if isPut && result.Err == nil && result.Attempts >= 1 && result.Duration > 0 {
				puts.Add(1)
			}
		}
	}
	client := connect(kv.WithTokenFile(os.Getenv("TOKEN_FILE")), kv.WithCompression(), kv.WithLogger(slog.Default()), kv.WithHook(hook))
	defer client.Close()
	credentials()
	for _, use := range []func(*kv.Client){counters, ranges, listThenWatch, election, consumer} {
		use(client.Keyspace("calls"))
	}
	_, err := client.Keyspace("nowhere").Get(ctx, "a")
	equal(errors.Is(err, kv.ErrKeyspaceNotFound), true)
	equal(puts.Load() > 0, true)
	equal(kv.LibraryVersion != "", true)
	fmt.Println("OK")
}

func connect(options ...kv.Option) *kv.Client {
	options = append(options, kv.WithCA(must(os.ReadFile(os.Getenv("CA_FILE")))), kv.WithTimeout(time.Minute))
	return must(kv.Connect(ctx, strings.Split(os.Getenv("KV_ENDPOINTS"), ","), options...))
}

func credentials() {
	token := strings.TrimSpace(string(must(os.ReadFile(os.Getenv("TOKEN_FILE")))))
	provider := func(context.Context) (string, error) { return token, nil }
	for _, option := range []kv.Option{kv.WithToken(token), kv.WithTokenProvider(provider)} {
		client := connect(option, kv.WithHook(kvotel.Hook(otel.GetTracerProvider(), otel.GetMeterProvider())))
		equal(must(client.Get(ctx, "nothing")), nil)
		client.Close()
	}
}

func counters(client *kv.Client) {
	equal(must(client.Increment(ctx, "hits", 5, kv.TTL(time.Hour))).Value, 5)
	var counted kv.Incremented = must(client.Increment(ctx, "hits", -7))
	equal(counted.Value, -2)
	equal(counted.Version, must(client.Get(ctx, "hits")).Version)
	equal(must(client.Delete(ctx, "hits")).Deleted, 1)
}

func ranges(client *kv.Client) {
	for _, key := range []string{"a:1", "a:2", "b:1", "b:2", "c:1", "c:2"} {
		must(client.Put(ctx, key, []byte("1")))
	}
	equal(must(client.Count(ctx, kv.Prefix("a:"), kv.LeaderLease())), 2)
	var keys []string
	for entry, err := range client.Scan(ctx, kv.All(), kv.Reverse(), kv.Limit(2)) {
		keys = append(keys, must(entry, err).Key)
	}
	equal(strings.Join(keys, " "), "c:2 c:1")
	var dryRun kv.DeleteOption = kv.DryRun()
	equal(must(client.DeleteAll(ctx, dryRun)).Deleted, 6)
	var removed kv.RangeDeleted = must(client.DeletePrefix(ctx, "a:"))
	equal(removed.Deleted, 2)
	equal(removed.Atomic && removed.Version > 0, true)
	equal(must(client.DeleteRange(ctx, "b:", "c:")).Deleted, 2)
	equal(must(client.DeleteAll(ctx)).Deleted, 2)
}

func listThenWatch(client *kv.Client) {
	must(client.Put(ctx, "flag:old", []byte("on")))
	snapshot := must(client.Snapshot(ctx, time.Minute))
	must(client.Put(ctx, "flag:new", []byte("on")))
	watcher := must(client.Watch(ctx, kv.Prefix("flag:"), kv.AfterVersion(snapshot)))
	defer watcher.Close()
	equal(must(watcher.Next(ctx)).Events[0].Key, "flag:new")
}

func election(client *kv.Client) {
	var scheduler kv.Election = client.Election("scheduler")
	equal(must(scheduler.Leader(ctx)), nil)
	term := must(scheduler.Campaign(ctx, "first", kv.WaitAtMost(time.Minute)))
	var leaders []kv.Leader
	for leader, err := range scheduler.Observe(ctx) {
		if must(leader, err) == nil {
			break
		}
		leaders = append(leaders, *leader)
		equal(term.Release(ctx), nil)
	}
	equal(len(leaders), 1)
	equal(leaders[0].Value, "first")
	equal(leaders[0].Token, term.Token())
}

func consumer(client *kv.Client) {
	var now kv.Position
	config := kv.ConsumerConfig{Prefix: "order:", Partitions: 1, After: now, Owner: "me", TTL: time.Minute, DeliverySize: 10}
	var mails *kv.Consumer = must(client.Consumer(ctx, "mails", config))
	next := func(key string) *kv.Delivery {
		must(client.Put(ctx, key, []byte("paid")))
		delivery := must(mails.Next(ctx))
		equal(delivery.Events[0].Key, key)
		equal(delivery.Partition, 0)
		return delivery
	}
	next("order:1").Release()
	for delivery, err := range mails.Deliveries(ctx) {
		equal(must(delivery, err).Events[0].Key, "order:1")
		select {
		case <-delivery.Lost():
			panic("the partition is lost")
		default:
		}
		equal(must(delivery.AcknowledgeWith(ctx, kv.Put("mail:1", []byte("due")))).Applied, true)
		break
	}
	equal(next("order:2").Acknowledge(ctx), nil)
	last := next("order:3")
	must(client.Transact(ctx, last.AcknowledgeIn))
	last.Release()
	equal(mails.Leave(ctx), nil)
	var group kv.ConsumerGroup = must(client.Consumers(ctx))[0]
	equal(fmt.Sprintln(group.Name, group.Prefix, group.Partitions), "mails order: 1\n")
	equal(must(client.ResetConsumer(ctx, "mails", now)), true)
	equal(must(client.DeleteConsumer(ctx, "mails")), true)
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
