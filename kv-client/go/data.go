// What goes in and comes out: entries, versions, and sets of keys.

package kv

import (
	"time"

	"example.com/kv/internal/keys"
	"example.com/kv/internal/pb"
)

// Version is the timestamp of a commit: milliseconds since 1970 << 16, and a counter. Later writes of a key have higher
// ones.
type Version uint64

// Entry is a key with its value.
type Entry struct {
	Key   string
	Value []byte
	// Version is that of the write which left it.
	Version Version
}

func entryOf(told *pb.KeyValue) *Entry {
	if told == nil {
		return nil
	}
	return &Entry{string(told.GetKey()), told.GetValue(), Version(told.GetCommitTimestamp())}
}

// Keys are what a scan or a watch is of. The zero value is all keys of the keyspace.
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

// All is every key of the keyspace.
func All() Keys {
	return Keys{}
}

// Key is this one alone.
func Key(key string) Keys {
	return Keys{formKey, key, key + "\x00"}
}

// Prefix is the keys that begin so.
func Prefix(prefix string) Keys {
	return Keys{formPrefix, prefix, keys.PrefixEnd(prefix)}
}

// Range is the keys from start on and before end. An empty end is no bound.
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
