// The scans of a transaction, and the ranges that they protect from phantoms.

package kv

import (
	"context"
	"maps"
	"math"
	"slices"

	"example.com/kv/internal/keys"
	"example.com/kv/internal/pb"
)

// scannedMax is the most keys of one scan: as many conditions as a request may hold, less some for other keys.
const scannedMax = 4000

// Scan reads up to 4,000 keys in order, including the transaction's own writes. A concurrent insert into the range is a
// conflict (no phantoms); with a limit, the protected range ends at the last returned key. In a hash keyspace, the
// range must be within one {tag}.
func (tx *Tx) Scan(ctx context.Context, of Keys, limit ...Limit) ([]Entry, error) {
	return tx.scan(ctx, scan{of: of}, limit)
}

// ScanReverse is like [Tx.Scan] in descending order, so with a limit, the protected range starts at the last returned
// key. It requires a range keyspace.
func (tx *Tx) ScanReverse(ctx context.Context, of Keys, limit ...Limit) ([]Entry, error) {
	return tx.scan(ctx, scan{of: of, reverse: true}, limit)
}

func (tx *Tx) scan(ctx context.Context, s scan, limit []Limit) ([]Entry, error) {
	most := math.MaxInt32
	for _, n := range limit {
		most = min(most, int(n))
	}
	read := s.of.bounds()
	if read.IsEmpty() {
		return nil, invalid("end", "must come after start")
	}
	deleted, err := tx.deletedWithin(read)
	if err != nil {
		return nil, err
	}
	// Some of the keys found may be deleted by the transaction itself.
	wanted := most
	if most > 0 && most <= scannedMax {
		wanted += deleted
	}
	s.client, s.mode, s.reserve, s.limit, s.pageSize = tx.client, tx.mode, tx.reserve, wanted, defaultPageSize
	if err := s.begin(ctx); err != nil || s.done {
		return nil, err
	}
	if s.checkProtectable() != nil {
		// The cached routes may be those of a deleted keyspace of the other kind.
		tx.client.scope.Refresh(ctx)
		if err := s.begin(ctx); err != nil {
			return nil, err
		}
	}
	found, requests, err := s.readProtected(ctx)
	if err != nil {
		return nil, err
	}
	if len(found) >= wanted {
		found = found[:wanted]
		if last := string(found[wanted-1].GetKey()); s.reverse {
			read.Start = last
		} else {
			read.End = last + "\x00"
		}
	}
	entries, err := tx.takeIn(ctx, read, found, requests)
	if s.reverse {
		slices.Reverse(entries)
	}
	return entries[:min(len(entries), most)], err
}

// checkProtectable fails unless a range condition can protect the scanned keys.
func (s *scan) checkProtectable() error {
	if s.reverse && s.layout.Hashed {
		return invalid("reverse", "requires a range keyspace")
	}
	if _, together := s.layout.EncodeRange(s.of.bounds()); !together {
		const why = "in a hash keyspace, a transaction can scan only one hash tag, such as the prefix {user1}:; otherwise use a snapshot or a range keyspace"
		return invalid("prefix", why)
	}
	return nil
}

// readProtected reads pages up to the limit. It also returns their number, because only one page is read atomically.
func (s *scan) readProtected(ctx context.Context) (found []*pb.KeyValue, pages int, err error) {
	// The first page may replace the layout with that of a recreated keyspace.
	for err = s.checkProtectable(); err == nil && !s.done && len(found) < s.limit; err = s.checkProtectable() {
		page, err := s.page(ctx)
		if err != nil {
			return nil, 0, err
		}
		if found = append(found, page...); min(len(found), s.limit) > scannedMax {
			return nil, 0, invalid("limit", "a transaction reads at most %d keys of a range; use a snapshot to read more", scannedMax)
		}
		pages++
	}
	return found, pages, err
}

// deletedWithin counts the buffered deletions in a range. It fails if the transaction has added to a key of the range.
func (tx *Tx) deletedWithin(bounds keys.Range) (deleted int, err error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	for _, add := range tx.adds {
		if bounds.Contains(add.key) {
			return 0, errAfterAdd("scan", add.key)
		}
	}
	for key, written := range tx.writes {
		if written.message.GetPut() == nil && bounds.Contains(key) {
			deleted++
		}
	}
	return deleted, nil
}

// takeIn records all keys of a range, and returns them in ascending order as the transaction sees them.
func (tx *Tx) takeIn(ctx context.Context, read keys.Range, found []*pb.KeyValue, requests int) ([]Entry, error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.ended {
		return nil, tx.errEnded(ctx)
	}
	tx.requests += requests
	for _, entry := range found {
		key := string(entry.GetKey())
		if before, known := tx.reads[key]; known || tx.wasScanned(key) {
			// A key that has come since an earlier scan must not pass for one that this has seen.
			tx.outdated = tx.outdated || !sameVersion(entryOf(before), entryOf(entry))
		} else {
			tx.reads[key] = entry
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
