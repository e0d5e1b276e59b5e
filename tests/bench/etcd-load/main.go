// Etcd-load runs one workload against any server of the etcd API, through etcd's unmodified Go client.
//
// It prints one line of JSON with the result, after one line per -interval. Failed requests are counted, whereas a wrong
// response or a missing event ends the program with an error. scripts/bench starts the servers and publishes the results.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"log"
	"os"
	"runtime/debug"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	requestTimeout = time.Minute
	// For work that grows with the store.
	longTimeout = 15 * time.Minute
	// The generator shares the CPUs with the servers, so it spends memory to collect garbage rarely.
	gcPercent        = 1600
	memoryLimitBytes = 512 << 20
)

const usage = `usage: etcd-load -endpoints HOST:PORT,... [OPTION...] WORKLOAD

  fill         write -keys objects, -batch per transaction
  put          put random keys among -keys
  update       fill, then update as Kubernetes does, while -watches prefix watches with prev_kv each get every event
  get          fill, then read random keys linearizably
  list         list the -keys objects of an earlier fill in pages, for -duration and at least once, beside -rate puts per second
  first-pages  read the first page of -lists such lists, each at a new revision, beside -rate puts per second
  later-pages  open -lists such lists, then measure their next pages in turn
  verify       check the -keys objects of an earlier fill, in key ranges of -page objects
  count        put one object, then count the -keys objects of an earlier fill, as the first page of a list does
  delete       fill, then delete all objects in one request, beside -rate watched puts per second to other keys
  events       measure from put to event, with -watches prefix watches spread evenly over -keys prefixes
  resume       fill, then resume -watches watches of other keys at the revision before the fill
  hold         keep -watches idle watches open for -duration
  compact      compact to the current revision

`

var workloads = map[string]func(*load) result{
	"fill":        (*load).fill,
	"put":         (*load).put,
	"update":      (*load).update,
	"get":         (*load).get,
	"list":        (*load).list,
	"first-pages": (*load).firstPages,
	"later-pages": (*load).laterPages,
	"verify":      (*load).verify,
	"count":       (*load).count,
	"delete":      (*load).deleteAll,
	"events":      (*load).events,
	"resume":      (*load).resume,
	"hold":        (*load).hold,
	"compact":     (*load).compact,
}

// A load is the options of a run, and one connection to each endpoint.
type load struct {
	prefix, pids                                          string
	clients, keys, valueBytes, watches, rate, page, batch int
	duration, warmUp, interval, compactEvery              time.Duration
	connections                                           []*clientv3.Client
	randomPercent, lists, listPercent                     int
	background                                            bool
	compactions                                           atomic.Int64
	// If set, the measured time lasts while this function runs.
	during func()
}

// connection spreads clients and watches evenly over the endpoints.
func (l *load) connection(index int) *clientv3.Client {
	return l.connections[index%len(l.connections)]
}

func (l *load) validate() error {
	switch {
	case min(l.clients, l.keys, l.page, l.batch, l.lists) < 1:
		return errors.New("-clients, -keys, -page, -batch and -lists must be positive")
	case min(l.watches, l.rate) < 0:
		return errors.New("-watches and -rate must not be negative")
	case l.randomPercent < 0 || l.randomPercent > 100:
		return errors.New("-random-percent must be from 0 to 100")
	case l.listPercent < 1 || l.listPercent > 100:
		return errors.New("-list-percent must be from 1 to 100")
	case l.valueBytes < valueHeaderBytes:
		return fmt.Errorf("-value-bytes must be at least %d", valueHeaderBytes)
	}
	return nil
}

func main() {
	log.SetFlags(0)
	log.SetPrefix("etcd-load: ")
	var l load
	endpoints := flag.String("endpoints", "", "the servers, separated by commas")
	flag.StringVar(&l.prefix, "prefix", "/registry/pods/", "the prefix of all keys")
	flag.StringVar(&l.pids, "pids", "", "report the CPU time of these server processes, separated by commas")
	flag.IntVar(&l.clients, "clients", 96, "concurrent requests")
	flag.IntVar(&l.keys, "keys", 10000, "objects")
	flag.IntVar(&l.valueBytes, "value-bytes", 2048, "the size of an object")
	flag.IntVar(&l.watches, "watches", 3, "watches")
	flag.IntVar(&l.rate, "rate", 0, "requests per second; 0 sends each as soon as a client is free")
	flag.IntVar(&l.page, "page", 500, "objects per page of a list")
	flag.IntVar(&l.lists, "lists", 1, "concurrent lists")
	flag.IntVar(&l.listPercent, "list-percent", 100, "the share of the objects that each list reads; the lists start at different objects")
	flag.IntVar(&l.batch, "batch", 64, "objects per transaction of a fill")
	flag.DurationVar(&l.duration, "duration", 5*time.Second, "the measured time")
	flag.DurationVar(&l.warmUp, "warm-up", time.Second, "the load before the measured time")
	flag.DurationVar(&l.interval, "interval", 0, "also print the result of each interval")
	flag.DurationVar(&l.compactEvery, "compact-every", 0, "compact to the revision of one period ago, as Kubernetes does")
	flag.IntVar(&l.randomPercent, "random-percent", 100, "the share of a value that is random; the rest is zeros")
	flag.BoolVar(&l.background, "background", false, "print an empty result after the warm-up, and run until standard input ends")
	flag.Usage = func() {
		fmt.Fprint(os.Stderr, usage)
		flag.PrintDefaults()
	}
	flag.Parse()
	workload := workloads[flag.Arg(0)]
	if workload == nil || flag.NArg() != 1 || *endpoints == "" {
		flag.Usage()
		os.Exit(2)
	}
	must(l.validate())
	debug.SetGCPercent(gcPercent)
	debug.SetMemoryLimit(memoryLimitBytes)
	for endpoint := range strings.SplitSeq(*endpoints, ",") {
		connection, err := clientv3.New(clientv3.Config{Endpoints: []string{endpoint}})
		must(err)
		l.connections = append(l.connections, connection)
		l.revision(connection)
	}
	if l.compactEvery > 0 {
		go l.compactPeriodically()
	}
	report(workload(&l))
}

func report(measured result) {
	must(json.NewEncoder(os.Stdout).Encode(measured))
}

func withTimeout(request func(context.Context) error) error {
	ctx, cancel := context.WithTimeout(context.Background(), requestTimeout)
	defer cancel()
	return request(ctx)
}

func must(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
