// The read set and write buffer of one transaction attempt. Scans are in tx_scan.go, and the commit is in
// tx_commit.go.

package kv

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"

	"example.com/kv/internal/keys"
	"example.com/kv/internal/pb"
)

// Tx is one attempt of a [Client.Transact] function. Its reads may be mutually inconsistent, in which case it does not
// commit and the function is retried.
//
// It is safe for concurrent use until the function returns. After that, reads fail and writes have no effect.
type Tx struct {
	client *Client
	mode   ReadMode
	// reserve is not 0 if the keys that it is likely to need are held for it.
	reserve uint64

	// Once ended is set nothing changes any more, and the rest is read without the lock.
	mu    sync.Mutex
	ended bool
	// ahead was read before the run, since the last one needed it. Reads are as they were found first.
	ahead, reads map[string]*pb.KeyValue
	// ranges are those of which all keys were read.
	ranges []keys.Range
	// requests is how many read all this, each at one moment.
	requests int
	// outdated is set once a scan has found something else than an earlier read.
	outdated bool
	writes   map[string]Operation
	// adds and required are in the order of their calls.
	adds     []Operation
	required []Condition
	// misuse is the first error of a method that cannot return one.
	misuse error
}

func (c *Client) newTx() *Tx {
	return &Tx{client: c, ahead: map[string]*pb.KeyValue{}, reads: map[string]*pb.KeyValue{}, writes: map[string]Operation{}}
}

func (tx *Tx) errEnded(ctx context.Context) error {
	if err := tx.client.over(ctx); errors.Is(err, ErrDeadlineExceeded) {
		return err
	}
	return foreseen(ErrClosed, "the transaction is used after its function has returned")
}

// Put writes a key, if the transaction commits.
func (tx *Tx) Put(key string, value []byte, expiry ...Expiry) {
	tx.record(func() error { return tx.write("put", Put(key, value, expiry...)) })
}

// Delete deletes a key, if the transaction commits.
func (tx *Tx) Delete(key string) {
	tx.record(func() error { return tx.write("delete", Delete(key)) })
}

// Add adds to a counter when the transaction commits, without a read or a conflict. If the sum is outside its bounds,
// the transaction is not retried, and fails with an [*OutOfBoundsError] whose Operation counts the calls of Add.
//
// A transaction may have 64 adds. It fails with [ErrInvalidRequest] if it reads, puts or deletes a key after adding to
// it, or adds to a key that it has put or deleted.
func (tx *Tx) Add(key string, delta int64, options ...AddOption) {
	tx.record(func() error {
		if _, written := tx.writes[key]; written {
			return invalid("key", "a transaction cannot add to %q after putting or deleting it", key)
		}
		add := Add(key, delta, options...)
		tx.adds = append(tx.adds, add)
		return add.err
	})
}

// Require makes the commit depend on a condition, such as [Lock.Guard] or [Lease.Guard]. If the condition does not hold,
// the transaction is not retried, and fails with [ErrRefused].
func (tx *Tx) Require(condition Condition) {
	tx.record(func() error {
		if condition.message == nil {
			return errNoCondition()
		}
		tx.required = append(tx.required, condition)
		return nil
	})
}

// record applies a change under the lock unless the run has ended. The first error fails the transaction.
func (tx *Tx) record(change func() error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if !tx.ended {
		tx.misuse = cmp.Or(tx.misuse, change())
	}
}

func (tx *Tx) write(verb string, operation Operation) error {
	if tx.hasAdded(operation.key) {
		return errAfterAdd(verb, operation.key)
	}
	tx.writes[operation.key] = operation
	return nil
}

func (tx *Tx) hasAdded(key string) bool {
	return slices.ContainsFunc(tx.adds, func(add Operation) bool { return add.key == key })
}

func errAfterAdd(verb, key string) error {
	return invalid("key", "a transaction cannot %s %q after adding to it, because the sum is computed at commit", verb, key)
}

// PutKeepTTL is like [Tx.Put], but the key keeps its expiry time or lease. It reads the key unless the transaction has
// already read or written it. A new key does not expire.
func (tx *Tx) PutKeepTTL(ctx context.Context, key string, value []byte) error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.hasAdded(key) {
		return errAfterAdd("put", key)
	}
	if err := tx.load(ctx, key); err != nil {
		return err
	}
	if written, ok := tx.writes[key]; ok {
		return tx.write("put", Put(key, value, Expiry{written.message.GetPut().GetExpiry(), written.err}))
	}
	expiry, err := keptExpiry(tx.reads[key])
	if err != nil {
		return err
	}
	return tx.write("put", Put(key, value, expiry))
}

// keptExpiry returns the expiry with which a new value ends when this entry, which may be nil, would have.
func keptExpiry(entry *pb.KeyValue) (Expiry, error) {
	switch {
	case entry == nil:
		return Expiry{}, nil
	case entry.LeaseOwner != nil:
		return Expiry{}, invalid("key", "%q is a lease or a lock's claim, whose TTL only a renewal keeps", entry.GetKey())
	case entry.GetLeaseId() != 0:
		return Leased(LeaseID(entry.GetLeaseId())), nil
	case entry.GetExpiresMs() != 0:
		return Expiry{message: &pb.Expiry{When: &pb.Expiry_AtMs{AtMs: entry.GetExpiresMs()}}}, nil
	case entry.TtlMs != nil:
		// Older nodes report only the remaining time.
		return Expiry{message: &pb.Expiry{When: &pb.Expiry_AfterMs{AfterMs: max(entry.GetTtlMs(), 1)}}}, nil
	default:
		return Expiry{}, nil
	}
}

// Get reads a key, and returns nil if it does not exist. Reads are repeatable and see the transaction's own writes,
// which have version 0.
func (tx *Tx) Get(ctx context.Context, key string) (*Entry, error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.hasAdded(key) {
		return nil, errAfterAdd("read", key)
	}
	if err := tx.load(ctx, key); err != nil {
		return nil, err
	}
	return tx.see(key), nil
}

// load reads a key unless the run knows it. It requires the lock, which it releases during the request.
func (tx *Tx) load(ctx context.Context, key string) error {
	if !tx.ended && !tx.knows(key) {
		found, isAhead := tx.ahead[key]
		if !isAhead {
			tx.mu.Unlock()
			var err error
			found, err = tx.client.get(ctx, key, tx.mode, 0)
			tx.mu.Lock()
			if err != nil {
				return err
			}
		}
		// Another goroutine may have been quicker.
		if !tx.ended && !tx.knows(key) {
			tx.reads[key] = found
			tx.requests++
		}
	}
	if tx.ended {
		return tx.errEnded(ctx)
	}
	return nil
}

func (tx *Tx) knows(key string) bool {
	_, written := tx.writes[key]
	_, read := tx.reads[key]
	return written || read || tx.wasScanned(key)
}

func (tx *Tx) wasScanned(key string) bool {
	return slices.ContainsFunc(tx.ranges, func(scanned keys.Range) bool { return scanned.Contains(key) })
}

// see gives a copy of a key that is known, which the caller may change.
func (tx *Tx) see(key string) *Entry {
	if written, ok := tx.writes[key]; ok {
		if put := written.message.GetPut(); put != nil {
			return &Entry{Key: key, Value: bytes.Clone(put.GetValue())}
		}
		return nil
	}
	if found := tx.reads[key]; found != nil {
		return &Entry{key, bytes.Clone(found.GetValue()), Version(found.GetCommitTimestamp())}
	}
	return nil
}
