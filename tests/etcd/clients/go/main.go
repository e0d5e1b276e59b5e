// Command recipes runs the recipes of etcd's package concurrency, and panics if one of them breaks its invariant.
//
// Arguments: URLS CA_FILE USER PASSWORD. For each line of its input, it waits until every worker has completed
// further rounds, and then prints "progressed". At the end of the input it checks the totals and prints them.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

const (
	roundsPerLine = 10
	pollInterval  = 20 * time.Millisecond
	hangTimeout   = 2 * time.Minute
	// No session expires while a worker hangs, so a lost wake-up or a leaked key fails the run.
	sessionTTLSeconds = 300
)

func must[T any](value T, err error) T {
	require(err == nil, "%v", err)
	return value
}

func require(condition bool, format string, arguments ...any) {
	if !condition {
		log.Panicf(format, arguments...)
	}
}

func await(subject string, condition func() bool) {
	for deadline := time.Now().Add(hangTimeout); !condition(); time.Sleep(pollInterval) {
		require(time.Now().Before(deadline), "timed out waiting for %s", subject)
	}
}

// retry repeats a call after an outage. Any other error, such as a refused token, must not reach the application.
func retry(subject string, call func() error) {
	await(subject, func() bool {
		err := call()
		if err != nil {
			require(isOutage(err), "%s: %v", subject, err)
			log.Printf("%s: %v", subject, err)
		}
		return err == nil
	})
}

// A change of the password makes kv cancel the user's watches, and the client drops the reason of a cancellation.
var endedLogin = regexp.MustCompile("etcdserver: invalid auth token|lost watcher waiting for delete")

// retryWithLogin also repeats a call whose token was refused. As with a real etcd, the client does not hide this error
// if it comes from an open watch stream or from the Lock service. A read makes the client log in again.
func retryWithLogin(session *concurrency.Session, subject string, call func() error) {
	retry(subject, func() (err error) {
		await("a login", func() bool {
			err = call()
			isRefused := err != nil && endedLogin.MatchString(err.Error())
			if isRefused {
				get(session.Ctx(), session.Client(), "login")
			}
			return !isRefused
		})
		return err
	})
}

func isOutage(err error) bool {
	if known, ok := errors.AsType[rpctypes.EtcdError](rpctypes.Error(err)); ok {
		// The Lock service returns the texts of these errors with the code Unknown.
		return known.Code() == codes.Unavailable || slices.ContainsFunc(outages, func(outage error) bool {
			return outage.Error() == known.Error()
		})
	}
	return status.Code(err) == codes.Unavailable
}

var outages = []error{rpctypes.ErrTimeout, rpctypes.ErrNoLeader, rpctypes.ErrLeaderChanged}

func connect() *clientv3.Client {
	return must(clientv3.New(clientv3.Config{
		Endpoints:   strings.Split(os.Args[1], ","),
		TLS:         must(transport.TLSInfo{TrustedCAFile: os.Args[2]}.ClientConfig()),
		Username:    os.Args[3],
		Password:    os.Args[4],
		DialTimeout: hangTimeout,
	}))
}

// A recipe is one round of a worker, which has a client and a session of its own.
type recipe func(context.Context, *concurrency.Session)

func main() {
	ctx, client := context.Background(), connect()
	counter, terms, accounts := &counter{}, &terms{}, openBank(ctx, client)
	go terms.observe(ctx, must(concurrency.NewSession(client)))
	recipes := map[string]recipe{
		"mutex":        counter.incrementWithMutex,
		"lock service": counter.incrementWithService,
		"election":     terms.serve,
		"STM":          accounts.transfer,
	}

	var workers sync.WaitGroup
	var isStopping atomic.Bool
	rounds := map[string]*atomic.Int64{}
	for name, round := range recipes {
		for number := range 2 {
			session := must(concurrency.NewSession(connect(), concurrency.WithTTL(sessionTTLSeconds)))
			completed := new(atomic.Int64)
			rounds[fmt.Sprint(name, " ", number)] = completed
			workers.Go(func() {
				for ; !isStopping.Load(); time.Sleep(pollInterval) {
					round(ctx, session)
					completed.Add(1)
				}
			})
		}
	}
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		for name, completed := range rounds {
			goal := completed.Load() + roundsPerLine
			await(name, func() bool { return completed.Load() >= goal })
		}
		latest := terms.latest.Load()
		await("the observer", func() bool { return terms.observed.Load() > latest })
		fmt.Println("progressed")
	}
	isStopping.Store(true)
	workers.Wait()
	fmt.Printf("checked %d increments, %d terms, %d transfers\n",
		counter.check(ctx, client), terms.count.Load(), accounts.check(ctx, client))
}
