// Basic data types: entries, versions and key selections.

package kv

import (
	"time"

	"example.com/kv/internal/keys"
	"example.com/kv/internal/pb"
)

// Version is a commit timestamp: Unix milliseconds << 16, plus a counter. A key's version increases with each write.
type Version uint64

// Entry is a key with its value.
type Entry struct {
	Key   string
	Value []byte
	// Version is the commit timestamp of the key's last write.
	Version Version
}

func entryOf(told *pb.KeyValue) *Entry {
	if told == nil {
		return nil
	}
	return &Entry{string(told.GetKey()), told.GetValue(), Version(told.GetCommitTimestamp())}
}

// Keys selects the keys of a scan or watch. The zero value selects the whole keyspace.
type Keys struct {
	form       form
	first, end string
}

type form int

const (
	formPrefix form = iota
	formRange
	formKey
)

// All selects the whole keyspace.
func All() Keys {
	return Keys{}
}

// Key selects a single key.
func Key(key string) Keys {
	return Keys{formKey, key, key + "\x00"}
}

// Prefix selects all keys with a prefix.
func Prefix(prefix string) Keys {
	return Keys{formPrefix, prefix, keys.PrefixEnd(prefix)}
}

// Range selects the keys in [start, end). An empty end means no upper bound.
func Range(start, end string) Keys {
	return Keys{formRange, start, end}
}

func (k Keys) bounds() keys.Range {
	return keys.Range{Start: k.first, End: k.end}
}

// millis rounds up: less than a millisecond must not become 0, which means none.
func millis(duration time.Duration) uint64 {
	if duration <= 0 {
		return 0
	}
	return uint64((duration-1)/time.Millisecond) + 1
}
