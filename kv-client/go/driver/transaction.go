// Interactive transactions for the driver: the transaction's function blocks until the "end" command.

package main

import (
	"context"
	"errors"
	"log"

	"example.com/kv"
)

var errOwn = errors.New("the function was told to fail")

type transaction struct {
	// runs gets each call of the function, which returns what ends gives it.
	runs    chan run
	ends    chan error
	current run
	// The rest is set once done is closed.
	done    chan struct{}
	version kv.Version
	err     error
}

type run struct {
	ctx context.Context
	tx  *kv.Tx
}

func (d *driver) begin(ctx context.Context, c *command) (object, error) {
	t := &transaction{runs: make(chan run), ends: make(chan error), done: make(chan struct{})}
	go func() {
		defer close(t.done)
		ctx, cancel := c.context(ctx)
		defer cancel()
		t.version, t.err = d.client(c).Transact(ctx, func(ctx context.Context, tx *kv.Tx) error {
			t.runs <- run{ctx, tx}
			select {
			case err := <-t.ends:
				return err
			case <-ctx.Done():
				return ctx.Err()
			}
		})
	}()
	// Naming it afterwards orders what state has written before all that later commands read.
	defer d.transactions.put(c.Txn, t)
	return t.state()
}

// state waits until the function is called, or the transaction is over.
func (t *transaction) state() (object, error) {
	select {
	case t.current = <-t.runs:
		return object{"state": "running"}, nil
	case <-t.done:
	}
	if errors.Is(t.err, errOwn) {
		return object{"state": "failed"}, nil
	}
	return object{"state": "committed", "version": decimal(t.version)}, t.err
}

func (d *driver) inTransaction(c *command) (object, error) {
	t := d.transactions.get(c.Txn)
	ctx, tx := t.current.ctx, t.current.tx
	switch c.Op {
	case "end":
		var err error
		if c.Fail {
			err = errOwn
		}
		select {
		case t.ends <- err:
		case <-t.done:
		}
		state, err := t.state()
		if state["state"] == "running" {
			d.transactions.put(c.Txn, t)
		} else {
			d.transactions.forget(c.Txn)
		}
		return state, err
	case "get":
		entry, err := tx.Get(ctx, c.key())
		return object{"entry": shown(entry)}, err
	case "scan":
		keys, err := c.keys()
		if err != nil {
			return nil, err
		}
		scan := tx.Scan
		if c.Reverse {
			scan = tx.ScanReverse
		}
		var limit []kv.Limit
		if c.Limit != nil {
			limit = append(limit, *c.Limit)
		}
		entries, err := scan(ctx, keys, limit...)
		return object{"entries": shownEntries(entries)}, err
	case "put":
		if c.KeepTTL && (c.TTL != nil || c.Lease != "") {
			return nil, unsayable("keep_ttl: cannot be combined with a TTL or a lease")
		} else if c.KeepTTL {
			return nil, tx.PutKeepTTL(ctx, c.key(), c.value())
		}
		tx.Put(c.key(), c.value(), d.expiry(c))
	case "add":
		tx.Add(c.key(), *c.Delta, d.addOptions(c)...)
	case "require":
		tx.Require(d.required(c))
	case "delete":
		tx.Delete(c.key())
	default:
		log.Fatalf("a transaction has no op %q", c.Op)
	}
	return nil, nil
}

func (d *driver) required(c *command) kv.Condition {
	switch {
	case c.Guard != "":
		return d.locks.get(c.Guard).Guard()
	case c.Lease != "":
		return d.leases.get(c.Lease).Guard()
	default:
		return c.Condition.made()
	}
}
