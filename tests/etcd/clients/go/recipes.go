package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
)

const (
	accountCount   = 4
	openingBalance = 100
)

func get(ctx context.Context, client *clientv3.Client, key string, options ...clientv3.OpOption) (found *clientv3.GetResponse) {
	retry("get", func() (err error) {
		found, err = client.Get(ctx, key, options...)
		return err
	})
	return found
}

// A counter is read and then written under one lock, which the client's mutex and the Lock service share.
type counter struct {
	holders    atomic.Int64
	increments atomic.Int64
}

func (c *counter) incrementWithMutex(ctx context.Context, session *concurrency.Session) {
	mutex := concurrency.NewMutex(session, "lock")
	retryWithLogin(session, "Mutex.Lock", func() error { return mutex.Lock(ctx) })
	c.increment(ctx, session.Client(), mutex.IsOwner())
	retry("Mutex.Unlock", func() error { return mutex.Unlock(ctx) })
}

func (c *counter) incrementWithService(ctx context.Context, session *concurrency.Session) {
	service := v3lockpb.NewLockClient(session.Client().ActiveConnection())
	var held *v3lockpb.LockResponse
	retryWithLogin(session, "Lock", func() (err error) {
		held, err = service.Lock(ctx, &v3lockpb.LockRequest{Name: []byte("lock"), Lease: int64(session.Lease())})
		return err
	})
	c.increment(ctx, session.Client(), clientv3.Compare(clientv3.Version(string(held.Key)), ">", 0))
	retryWithLogin(session, "Unlock", func() error {
		_, err := service.Unlock(ctx, &v3lockpb.UnlockRequest{Key: held.Key})
		return err
	})
}

func (c *counter) increment(ctx context.Context, client *clientv3.Client, isOwner clientv3.Cmp) {
	require(c.holders.Add(1) == 1, "the lock has two holders")
	defer c.holders.Add(-1)
	write := clientv3.OpPut("counter", fmt.Sprint(c.check(ctx, client)+1))
	retry("increment", func() error {
		response, err := client.Txn(ctx).If(isOwner).Then(write).Commit()
		require(err != nil || response.Succeeded, "the holder lost its key")
		return err
	})
	c.increments.Add(1)
}

func (c *counter) check(ctx context.Context, client *clientv3.Client) (stored int64) {
	for _, kv := range get(ctx, client, "counter").Kvs {
		stored = must(strconv.ParseInt(string(kv.Value), 10, 64))
	}
	require(stored == c.increments.Load(), "the counter is %d after %d increments", stored, c.increments.Load())
	return stored
}

// The terms of an election never overlap, and their revisions rise.
type terms struct {
	leaders  atomic.Int64
	count    atomic.Int64
	latest   atomic.Int64
	observed atomic.Int64
}

func (t *terms) serve(ctx context.Context, session *concurrency.Session) {
	election := concurrency.NewElection(session, "election")
	retryWithLogin(session, "Campaign", func() error { return election.Campaign(ctx, "candidate") })
	key, revision := election.Key(), election.Rev()
	require(t.leaders.Add(1) == 1, "the election has two leaders")
	require(t.latest.Swap(revision) < revision, "the term of revision %d is out of order", revision)
	value := fmt.Sprint(t.count.Add(1))
	retry("Proclaim", func() error { return election.Proclaim(ctx, value) })
	retry("Leader", func() error {
		leader, err := election.Leader(ctx)
		require(err != nil || string(leader.Kvs[0].Value) == value, "the leader of term %s is %v", value, leader)
		return err
	})
	t.leaders.Add(-1)
	// An Election forgets its key even if Resign fails.
	retry("Resign", func() error { return concurrency.ResumeElection(session, "election", key, revision).Resign(ctx) })
}

func (t *terms) observe(ctx context.Context, session *concurrency.Session) {
	// Observe closes its channel after any error.
	for ; ; time.Sleep(pollInterval) {
		for leader := range concurrency.NewElection(session, "election").Observe(ctx) {
			revision := leader.Kvs[0].CreateRevision
			require(t.observed.Swap(revision) <= revision, "the observer went back to revision %d", revision)
		}
	}
}

// A bank keeps its total, and applies each acknowledged transfer once.
type bank struct {
	attempted    atomic.Int64
	acknowledged atomic.Int64
}

func account(number int) string {
	return fmt.Sprint("accounts/", number)
}

func openBank(ctx context.Context, client *clientv3.Client) *bank {
	for number := range accountCount {
		must(client.Put(ctx, account(number), strconv.Itoa(openingBalance)))
	}
	return &bank{}
}

func (b *bank) transfer(ctx context.Context, session *concurrency.Session) {
	order, amount := rand.Perm(accountCount), 1+rand.IntN(openingBalance)
	retry("STM", func() error {
		b.attempted.Add(1)
		_, err := concurrency.NewSTM(session.Client(), func(stm concurrency.STM) error {
			for key, change := range map[string]int{account(order[0]): -amount, account(order[1]): amount} {
				stm.Put(key, strconv.Itoa(must(strconv.Atoi(stm.Get(key)))+change))
			}
			return nil
		})
		return err
	})
	b.acknowledged.Add(1)
	b.check(ctx, session.Client())
}

// check returns the number of applied transfers.
func (b *bank) check(ctx context.Context, client *clientv3.Client) int64 {
	var total int
	var writes int64
	least := b.acknowledged.Load()
	for _, kv := range get(ctx, client, "accounts/", clientv3.WithPrefix()).Kvs {
		total += must(strconv.Atoi(string(kv.Value)))
		writes += kv.Version - 1
	}
	most := b.attempted.Load()
	require(total == accountCount*openingBalance, "the accounts hold %d", total)
	require(2*least <= writes && writes <= 2*most, "%d to %d transfers made %d writes", least, most, writes)
	return writes / 2
}
