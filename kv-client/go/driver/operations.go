// Executes each driver command through the client's public API.

package main

import (
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"log"
	"strings"

	"example.com/kv"
)

func (d *driver) do(ctx context.Context, c *command) (object, error) {
	switch c.Op {
	case "connect":
		client, err := kv.Connect(ctx, c.Endpoints, c.options()...)
		if err != nil {
			return nil, err
		}
		d.clients.put(c.Client, client)
		return object{"cluster_id": client.ClusterID()}, nil
	case "close":
		d.clients.get(c.Client).Close()
		return nil, nil
	case "version":
		return object{"version": kv.LibraryVersion}, nil
	case "observe":
		d.observe(ctx, c)
		return nil, nil
	case "begin":
		return d.begin(ctx, c)
	}
	if c.Txn != "" {
		return d.inTransaction(c)
	}
	ctx, cancel := c.context(ctx)
	defer cancel()
	switch c.Op {
	case "create_keyspace":
		return nil, createKeyspace(ctx, d.client(c), c)
	case "keyspaces":
		return keyspaces(ctx, d.client(c))
	case "delete_keyspace":
		existed, err := d.client(c).DeleteKeyspace(ctx, c.Name)
		return object{"existed": existed}, err
	case "watch":
		return d.watch(ctx, c)
	case "next":
		return next(ctx, d.watchers.get(c.Watch))
	case "stop":
		d.stops.get(c.Watch)()
		return nil, nil
	case "lease":
		lease, err := d.client(c).Lease(ctx, c.TTL.duration())
		if err != nil {
			return nil, err
		}
		d.leases.put(c.Lease, lease)
		return object{"lease_id": lease.ID().String()}, nil
	case "revoke":
		return nil, d.leases.get(c.Lease).Revoke(ctx)
	case "lock", "campaign":
		return d.lock(ctx, c)
	case "release":
		return nil, d.locks.get(c.Lock).Release(ctx)
	case "claims":
		claims, err := d.client(c).Claims(ctx, c.Name)
		all := []object{}
		for _, claim := range claims {
			all = append(all, object{"owner": claim.Owner, "mode": claim.Mode, "token": decimal(claim.Token), "holds": claim.Holds})
		}
		return object{"claims": all}, err
	case "leader":
		return shownLeader(d.client(c).Election(c.Name).Leader(ctx))
	case "next_leader":
		return d.observers.get(c.Watch)()
	case "consume":
		return nil, d.consume(ctx, c)
	case "receive":
		return d.members.get(c.Consumer).receive(ctx)
	case "acknowledge":
		return nil, d.members.get(c.Consumer).delivery.Load().Acknowledge(ctx)
	case "leave":
		return nil, d.members.get(c.Consumer).Leave(ctx)
	case "lost":
		return nil, d.lost(ctx, c)
	default:
		return d.data(ctx, d.client(c), c)
	}
}

func (c *command) context(ctx context.Context) (context.Context, context.CancelFunc) {
	if c.Timeout == nil {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, c.Timeout.duration())
}

func (d *driver) client(c *command) *kv.Client {
	return d.clients.get(c.Client).Keyspace(c.Keyspace)
}

func (d *driver) expiry(c *command) kv.Expiry {
	switch {
	case c.Lease != "":
		return kv.Leased(d.leases.get(c.Lease).ID())
	case c.TTL != nil:
		return kv.TTL(c.TTL.duration())
	default:
		return kv.Expiry{}
	}
}

func (d *driver) data(ctx context.Context, client *kv.Client, c *command) (object, error) {
	switch c.Op {
	case "get":
		entry, err := client.Get(ctx, c.key(), c.Read.mode())
		return object{"entry": shown(entry)}, err
	case "get_many":
		var keys []string
		for _, key := range c.Keys {
			keys = append(keys, string(key))
		}
		entries, err := client.GetMany(ctx, keys, c.Read.mode())
		all := []object{}
		for _, entry := range entries {
			all = append(all, shown(entry))
		}
		return object{"entries": all}, err
	case "scan":
		return scan(ctx, client, c)
	case "scan_page":
		return scanPage(ctx, client, c)
	case "count":
		return count(ctx, client, c)
	case "delete_range":
		result, err := deleteRange(ctx, client, c)
		return object{"deleted": result.Deleted, "atomic": result.Atomic, "version": decimal(result.Version)}, err
	case "increment":
		counter, err := client.Increment(ctx, c.key(), *c.Delta, d.expiry(c))
		return object{"value": fmt.Sprint(counter.Value), "version": decimal(counter.Version)}, err
	case "put":
		version, err := client.Put(ctx, c.key(), c.value(), d.expiry(c))
		return object{"version": decimal(version)}, err
	case "delete":
		result, err := client.Delete(ctx, c.key())
		return object{"version": decimal(result.Version), "deleted": result.Deleted > 0}, err
	case "compare_and_set":
		if c.Value == nil {
			result, err := client.CompareAndDelete(ctx, c.Condition.made())
			return shownResult(result), err
		}
		result, err := client.CompareAndSet(ctx, c.Condition.made(), c.value(), d.expiry(c))
		return shownResult(result), err
	case "batch":
		return d.batch(ctx, client, c)
	case "expire":
		ttl := kv.Forever
		if c.TTL != nil {
			ttl = c.TTL.duration()
		}
		exists, err := client.Expire(ctx, c.key(), ttl)
		return object{"exists": exists}, err
	case "time_to_live":
		left, exists, err := client.TimeToLive(ctx, c.key())
		if !exists || left == kv.Forever {
			return object{"exists": exists, "ttl_ms": nil}, err
		}
		return object{"exists": true, "ttl_ms": left.Milliseconds()}, nil
	case "snapshot":
		at, err := client.Snapshot(ctx, c.Keep.duration())
		return object{"at": decimal(at)}, err
	default:
		log.Fatalf("there is no op %q", c.Op)
		return nil, nil
	}
}

func deleteRange(ctx context.Context, client *kv.Client, c *command) (kv.RangeDeleted, error) {
	var options []kv.DeleteOption
	if c.DryRun {
		options = append(options, kv.DryRun())
	}
	switch keys, err := c.keys(); {
	case err != nil:
		return kv.RangeDeleted{}, err
	case c.All && keys != kv.All():
		return kv.RangeDeleted{}, unsayable("all: cannot be combined with bounds")
	case c.All:
		return client.DeleteAll(ctx, options...)
	case c.Prefix != nil:
		return client.DeletePrefix(ctx, string(*c.Prefix), options...)
	default:
		return client.DeleteRange(ctx, string(c.Start), string(c.End), options...)
	}
}

func (d *driver) batch(ctx context.Context, client *kv.Client, c *command) (object, error) {
	var steps []kv.Step
	for _, condition := range c.Conditions {
		steps = append(steps, condition.made())
	}
	if c.Guard != "" {
		steps = append(steps, d.locks.get(c.Guard).Guard())
	}
	for _, operation := range c.Operations {
		if operation.Delta != nil {
			steps = append(steps, kv.Add(operation.key(), *operation.Delta, d.addOptions(&operation)...))
		} else if operation.Value == nil {
			steps = append(steps, kv.Delete(operation.key()))
		} else {
			steps = append(steps, kv.Put(operation.key(), operation.value(), d.expiry(&operation)))
		}
	}
	result, err := client.BatchWithValues(ctx, steps...)
	if bound, ok := errors.AsType[*kv.OutOfBoundsError](err); ok {
		message := strings.TrimPrefix(err.Error(), "kv: ")
		return object{"applied": false, "key": text(bound.Key), "operation": bound.Operation, "current": fmt.Sprint(bound.Current), "message": message}, nil
	}
	done := shownResult(result.Result)
	if result.Applied {
		values := []string{}
		for _, value := range result.Values {
			values = append(values, fmt.Sprint(value))
		}
		done["values"] = values
	} else {
		done["failed_condition"] = result.FailedCondition
	}
	return done, err
}

func (d *driver) addOptions(c *command) []kv.AddOption {
	options := []kv.AddOption{d.expiry(c)}
	if c.Min != nil {
		options = append(options, kv.AtLeast(*c.Min))
	}
	if c.Max != nil {
		options = append(options, kv.AtMost(*c.Max))
	}
	return options
}

func (d *driver) watch(ctx context.Context, c *command) (object, error) {
	keys, err := c.keys()
	if err != nil {
		return nil, err
	}
	var options []kv.WatchOption
	if c.KeysOnly {
		options = append(options, kv.KeysOnly())
	}
	if c.Previous {
		options = append(options, kv.Previous())
	}
	if c.AfterVersion != nil {
		options = append(options, kv.AfterVersion(*c.AfterVersion))
	}
	if c.After != nil {
		position, err := hex.DecodeString(*c.After)
		if err != nil {
			return nil, unsayable("after: %v", err)
		}
		options = append(options, kv.After(position))
	}
	watcher, err := d.client(c).Watch(ctx, keys, options...)
	if err != nil {
		return nil, err
	}
	d.watchers.put(c.Watch, watcher)
	d.stops.put(c.Watch, watcher.Close)
	return object{"position": hex.EncodeToString(watcher.Position())}, nil
}

func next(ctx context.Context, watcher *kv.Watcher) (object, error) {
	var events []object
	for commit, err := range watcher.Commits(ctx) {
		if err != nil {
			return nil, err
		}
		events = shownEvents(commit.Events)
		break
	}
	return object{"events": events, "position": hex.EncodeToString(watcher.Position())}, nil
}

func (d *driver) lock(ctx context.Context, c *command) (object, error) {
	var options []kv.LockOption
	var most int
	if _, err := fmt.Sscanf(c.Mode, "among:%d", &most); err == nil {
		options = append(options, kv.Among(most))
	} else if c.Mode == "shared" {
		options = append(options, kv.Shared())
	}
	if c.Owner != nil {
		options = append(options, *c.Owner)
	}
	if c.TTL != nil {
		options = append(options, kv.ClaimTTL(c.TTL.duration()))
	}
	if c.Wait != nil {
		options = append(options, kv.WaitAtMost(c.Wait.duration()))
	}
	var lock *kv.Lock
	var err error
	if c.Op == "campaign" {
		lock, err = d.client(c).Election(c.Name).Campaign(ctx, c.Value.String(), options...)
	} else {
		lock, err = d.client(c).Lock(ctx, c.Name, options...)
	}
	if errors.Is(err, kv.ErrLockHeld) {
		return object{"token": nil}, nil
	} else if err != nil {
		return nil, err
	}
	d.locks.put(c.Lock, lock)
	return object{"token": decimal(lock.Token())}, nil
}

func (d *driver) lost(ctx context.Context, c *command) error {
	var lost <-chan struct{}
	if c.Lease != "" {
		lost = d.leases.get(c.Lease).Lost()
	} else {
		lost = d.locks.get(c.Lock).Lost()
	}
	select {
	case <-lost:
		return nil
	case <-ctx.Done():
		return &kv.Error{Reason: kv.ErrDeadlineExceeded, Outcome: kv.NotApplied, Message: "it is not lost yet"}
	}
}
