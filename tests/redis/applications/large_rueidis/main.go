// Runs rueidis with its default options: client-side caching, large values and large transactions.
//
// programs.py says how it is run. One client writes and another one caches, so only an invalidation from the server can
// make a new value visible.
package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"time"

	"github.com/redis/rueidis"
)

const (
	roundsMax           = 1000
	cacheTTL            = time.Hour
	invalidationTimeout = time.Minute
	pollInterval        = 50 * time.Millisecond
)

var ctx = context.Background()

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

func require(condition bool, failure string) {
	if !condition {
		log.Panic(failure)
	}
}

func noise(size int) string {
	bytes := make([]byte, size)
	must(rand.Read(bytes))
	return string(bytes)
}

type application struct {
	writer rueidis.Client
	reader rueidis.Client
	// Counts from 1.
	round int64
}

// awaitCached waits until the reader has this value in its cache, where it stays until the next round.
func (app application) awaitCached(key, expected string) {
	deadline := time.Now().Add(invalidationTimeout)
	for {
		reply := app.reader.DoCache(ctx, app.reader.B().Get().Key(key).Cache(), cacheTTL)
		if must(reply.ToString()) == expected && reply.IsCacheHit() {
			return
		}
		require(time.Now().Before(deadline), "the cache never got the new value of "+key)
		time.Sleep(pollInterval)
	}
}

func (app application) transaction(commands ...rueidis.Completed) []rueidis.RedisMessage {
	all := append(rueidis.Commands{app.writer.B().Multi().Build()}, commands...)
	replies := app.writer.DoMulti(ctx, append(all, app.writer.B().Exec().Build())...)
	results := must(replies[len(replies)-1].ToArray())
	require(len(results) == len(commands), "the transaction lacks replies")
	return results
}

func (app application) cacheLargeValue() {
	value := noise(20_000_000)
	must(app.writer.Do(ctx, app.writer.B().Set().Key("result").Value(value).Build()).ToString())
	app.awaitCached("result", value)
}

func (app application) incrementManyKeys() {
	commands := make(rueidis.Commands, 50_000)
	for key := range commands {
		commands[key] = app.writer.B().Incr().Key(fmt.Sprint("counter-", key)).Build()
	}
	for _, count := range app.transaction(commands...) {
		require(must(count.AsInt64()) == app.round, "an increment was lost or repeated")
	}
	for key := 0; key < len(commands); key += 5000 {
		app.awaitCached(fmt.Sprint("counter-", key), fmt.Sprint(app.round))
	}
}

func (app application) drainList() {
	elements := make([]string, 6000)
	for index := range elements {
		elements[index] = noise(10_000)
	}
	build := app.writer.B()
	for part := range slices.Chunk(elements, 1000) {
		must(app.writer.Do(ctx, build.Rpush().Key("buffer").Element(part...).Build()).AsInt64())
	}
	replies := app.transaction(build.Lrange().Key("buffer").Start(0).Stop(-1).Build(), build.Del().Key("buffer").Build())
	require(slices.Equal(must(replies[0].AsStrSlice()), elements), "the list has other elements")
}

// toggleBits flips 10,000 bits of a bitmap of 5 MB.
func (app application) toggleBits() {
	bit := app.round % 2
	bitmap := make([]byte, 5_000_000)
	var commands rueidis.Commands
	for index := len(bitmap) - 1; index >= 0; index -= 500 {
		bitmap[index] = byte(bit)
		commands = append(commands, app.writer.B().Setbit().Key("filter").Offset(int64(index)*8+7).Value(bit).Build())
	}
	for _, old := range app.transaction(commands...) {
		require(must(old.AsInt64()) == 1-bit, "a bit was lost or set twice")
	}
	app.awaitCached("filter", string(bitmap))
}

func connect() rueidis.Client {
	return must(rueidis.NewClient(rueidis.MustParseURL(os.Getenv("REDIS_URL"))))
}

func main() {
	input, endInput := context.WithCancel(ctx)
	go func() {
		must(io.Copy(io.Discard, os.Stdin))
		endInput()
	}()
	app := application{writer: connect(), reader: connect()}
	for app.round = 1; app.round <= roundsMax && input.Err() == nil; app.round++ {
		for index, step := range []func(){app.cacheLargeValue, app.incrementManyKeys, app.drainList, app.toggleBits} {
			step()
			fmt.Printf("sent %[1]d-%[2]d\ndone %[1]d-%[2]d\n", app.round, index)
		}
	}
}
