// Bench runs a closed-loop put or get benchmark with concurrent callers on one client, and prints one line of JSON:
//
//	bench [-profile FILE] kv|etcd ENDPOINTS put|get CALLERS SECONDS
//
// The keys are bench:0 to bench:999, values have 100 bytes, and gets are linearizable. A warm-up is not counted.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"runtime/pprof"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"example.com/kv"
	etcd "go.etcd.io/etcd/client/v3"
)

const (
	keyCount = 1000
	warmUp   = time.Second
	// patience is what callers get beyond the end of a phase. etcd's client has no deadline of its own.
	patience = 5 * time.Second
	usage    = "usage: bench [-profile FILE] kv|etcd ENDPOINTS put|get CALLERS SECONDS"
)

var (
	value      = strings.Repeat("v", 100)
	errMissing = errors.New("a key that was written is missing")
)

type operation func(ctx context.Context, key string) error

func main() {
	log.SetFlags(0)
	profile := flag.String("profile", "", "write a profile of the processor's time to this file")
	flag.Parse()
	if err := bench(flag.Args(), *profile); err != nil {
		log.Fatal(err)
	}
}

func bench(arguments []string, profile string) error {
	if len(arguments) != 5 {
		return errors.New(usage)
	}
	connect := map[string]func([]string) (put, get operation, err error){"kv": connectKV, "etcd": connectEtcd}[arguments[0]]
	callers, _ := strconv.Atoi(arguments[3])
	seconds, _ := strconv.ParseFloat(arguments[4], 64)
	if connect == nil || arguments[2] != "put" && arguments[2] != "get" || callers < 1 || seconds <= 0 {
		return errors.New(usage)
	}
	put, get, err := connect(strings.Split(arguments[1], ","))
	if err != nil {
		return err
	}
	keys := make([]string, keyCount)
	for i := range keys {
		keys[i] = fmt.Sprint("bench:", i)
	}
	measured := put
	if arguments[2] == "get" {
		if err := fill(put, keys); err != nil {
			return err
		}
		measured = get
	}
	load(measured, keys, callers, warmUp)
	if profile != "" {
		file, err := os.Create(profile)
		if err != nil {
			return err
		}
		if err := pprof.StartCPUProfile(file); err != nil {
			return err
		}
		defer pprof.StopCPUProfile()
	}
	began := time.Now()
	times, failures := load(measured, keys, callers, time.Duration(seconds*float64(time.Second)))
	perSecond := float64(len(times)) / time.Since(began).Seconds()
	if len(times) == 0 {
		return fmt.Errorf("all %d calls failed", failures)
	}
	slices.Sort(times)
	ms := func(percent int) float64 { return times[len(times)*percent/100].Seconds() * 1000 }
	fmt.Printf(`{"per_second": %.1f, "p50_ms": %.3f, "p99_ms": %.3f, "errors": %d}`+"\n", perSecond, ms(50), ms(99), failures)
	return nil
}

func fill(put operation, keys []string) error {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	var writers sync.WaitGroup
	failures := make([]error, len(keys))
	for i, key := range keys {
		writers.Go(func() { failures[i] = put(ctx, key) })
	}
	writers.Wait()
	if i := slices.IndexFunc(failures, func(err error) bool { return err != nil }); i >= 0 {
		return failures[i]
	}
	return nil
}

// load gives the times of the calls that succeeded, and how many did not.
func load(call operation, keys []string, callers int, length time.Duration) ([]time.Duration, int64) {
	end := time.Now().Add(length)
	var (
		all      sync.WaitGroup
		failures atomic.Int64
	)
	times := make([][]time.Duration, callers)
	for caller := range callers {
		all.Go(func() {
			ctx, cancel := context.WithDeadline(context.Background(), end.Add(patience))
			defer cancel()
			for began := time.Now(); began.Before(end); began = time.Now() {
				if call(ctx, keys[rand.IntN(len(keys))]) != nil {
					failures.Add(1)
				} else {
					times[caller] = append(times[caller], time.Since(began))
				}
			}
		})
	}
	all.Wait()
	return slices.Concat(times...), failures.Load()
}

func connectKV(endpoints []string) (put, get operation, err error) {
	client, err := kv.Connect(context.Background(), endpoints)
	bytes := []byte(value)
	put = func(ctx context.Context, key string) error {
		_, err := client.Put(ctx, key, bytes)
		return err
	}
	get = func(ctx context.Context, key string) error {
		entry, err := client.Get(ctx, key)
		if err == nil && entry == nil {
			return errMissing
		}
		return err
	}
	return put, get, err
}

func connectEtcd(endpoints []string) (put, get operation, err error) {
	client, err := etcd.New(etcd.Config{Endpoints: endpoints, DialTimeout: patience})
	put = func(ctx context.Context, key string) error {
		_, err := client.Put(ctx, key, value)
		return err
	}
	get = func(ctx context.Context, key string) error {
		found, err := client.Get(ctx, key)
		if err == nil && len(found.Kvs) == 0 {
			return errMissing
		}
		return err
	}
	return put, get, err
}
