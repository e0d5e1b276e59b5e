// The read set and write buffer of one transaction attempt. Commit and retry are in transaction.go.

package kv

import (
	"bytes"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"sync"

	"example.com/kv/internal/keys"
	"example.com/kv/internal/pb"
)

// scannedMax is the most keys of one scan: as many conditions as a request may hold, less some for other keys.
const scannedMax = 4000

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
	ahead, reads map[string]*Entry
	// ranges are those of which all keys were read.
	ranges []keys.Range
	// requests is how many read all this, each at one moment.
	requests int
	// outdated is set once a scan has found something else than an earlier read.
	outdated bool
	writes   map[string]Operation
}

func (c *Client) newTx() *Tx {
	return &Tx{client: c, ahead: map[string]*Entry{}, reads: map[string]*Entry{}, writes: map[string]Operation{}}
}

func (tx *Tx) errEnded(ctx context.Context) error {
	if err := tx.client.over(ctx); errors.Is(err, ErrDeadlineExceeded) {
		return err
	}
	return foreseen(ErrClosed, "the transaction is used after its function has returned")
}

// Put writes a key, if the transaction commits.
func (tx *Tx) Put(key string, value []byte, expiry ...Expiry) {
	tx.write(Put(key, value, expiry...))
}

// Delete deletes a key, if the transaction commits.
func (tx *Tx) Delete(key string) {
	tx.write(Delete(key))
}

func (tx *Tx) write(operation Operation) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if !tx.ended {
		tx.writes[operation.key] = operation
	}
}

// Get reads a key, and returns nil if it does not exist. Reads are repeatable and see the transaction's own writes,
// which have version 0.
func (tx *Tx) Get(ctx context.Context, key string) (*Entry, error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if !tx.ended && !tx.knows(key) {
		found, isAhead := tx.ahead[key]
		if !isAhead {
			tx.mu.Unlock()
			told, err := tx.client.get(ctx, key, tx.mode, 0)
			tx.mu.Lock()
			if err != nil {
				return nil, err
			}
			found = entryOf(told)
		}
		// Another goroutine may have been quicker.
		if !tx.ended && !tx.knows(key) {
			tx.reads[key] = found
			tx.requests++
		}
	}
	if tx.ended {
		return nil, tx.errEnded(ctx)
	}
	return tx.see(key), nil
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
		return &Entry{key, bytes.Clone(found.Value), found.Version}
	}
	return nil
}

// Scan reads up to 4,000 keys in order, including the transaction's own writes. A concurrent insert into the range is a
// conflict (no phantoms); with a limit, the protected range ends at the last returned key. In a hash keyspace, the
// range must be within one {tag}.
func (tx *Tx) Scan(ctx context.Context, of Keys, limit ...Limit) ([]Entry, error) {
	most := math.MaxInt32
	for _, n := range limit {
		most = min(most, int(n))
	}
	if of.bounds().IsEmpty() {
		return nil, invalid("end", "must come after start")
	}
	// Some of what is found may be deleted by the transaction itself.
	wanted := most
	if most > 0 && most <= scannedMax {
		wanted += tx.deletedWithin(of.bounds())
	}
	s := scan{client: tx.client, of: of, mode: tx.mode, limit: wanted, pageSize: defaultPageSize, reserve: tx.reserve}
	if err := s.begin(ctx); err != nil || s.done {
		return nil, err
	}
	if _, together := s.layout.EncodeRange(of.bounds()); !together {
		const why = "in a hash keyspace, a transaction can scan only one hash tag, such as the prefix {user1}:; otherwise use a snapshot or a range keyspace"
		return nil, invalid("prefix", why)
	}
	var found []*pb.KeyValue
	pages := 0
	for ; !s.done && len(found) < wanted; pages++ {
		page, err := s.page(ctx)
		if err != nil {
			return nil, err
		}
		if found = append(found, page...); min(len(found), wanted) > scannedMax {
			return nil, invalid("limit", "a transaction reads at most %d keys of a range; use a snapshot to read more", scannedMax)
		}
	}
	read := of.bounds()
	if len(found) >= wanted {
		found = found[:wanted]
		read.End = string(found[wanted-1].GetKey()) + "\x00"
	}
	entries, err := tx.takeIn(ctx, read, found, pages)
	return entries[:min(len(entries), most)], err
}

func (tx *Tx) deletedWithin(bounds keys.Range) (deleted int) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	for key, written := range tx.writes {
		if written.message.GetPut() == nil && bounds.Contains(key) {
			deleted++
		}
	}
	return deleted
}

// takeIn notes all that a range holds, and gives its keys as the transaction sees them.
func (tx *Tx) takeIn(ctx context.Context, read keys.Range, found []*pb.KeyValue, pages int) ([]Entry, error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.ended {
		return nil, tx.errEnded(ctx)
	}
	tx.requests += pages
	for _, told := range found {
		entry := entryOf(told)
		if before, known := tx.reads[entry.Key]; known || tx.wasScanned(entry.Key) {
			// A key that has come since an earlier scan must not pass for one that this has seen.
			tx.outdated = tx.outdated || !sameVersion(before, entry)
		} else {
			tx.reads[entry.Key] = entry
		}
	}
	within := slices.AppendSeq(slices.Collect(maps.Keys(tx.reads)), maps.Keys(tx.writes))
	within = slices.DeleteFunc(within, func(key string) bool { return !read.Contains(key) })
	slices.Sort(within)
	var entries []Entry
	for _, key := range slices.Compact(within) {
		if entry := tx.see(key); entry != nil {
			entries = append(entries, *entry)
		}
	}
	tx.ranges = slices.DeleteFunc(tx.ranges, func(other keys.Range) (joined bool) {
		read, joined = read.Join(other)
		return joined
	})
	tx.ranges = append(tx.ranges, read)
	return entries, nil
}
