// Package keys implements key ranges, and converts user keys to encoded keys, by which data is partitioned into shards.
//
// An encoded key is the keyspace id (4 bytes, big endian), then in a hash keyspace the Redis Cluster hash slot (2
// bytes), then the user key.
package keys

import (
	"encoding/binary"
	"math"
	"strings"
)

// Slots is the number of hash slots.
const Slots = 16384

// crcTable is that of CRC16-XMODEM, which the standard library lacks.
var crcTable = func() (table [256]uint16) {
	for i := range table {
		crc := uint16(i) << 8
		for range 8 {
			crc = crc<<1 ^ crc>>15*0x1021
		}
		table[i] = crc
	}
	return table
}()

// Slot is the slot of a key in a hash keyspace, as Redis Cluster computes it.
func Slot(key string) uint16 {
	if start, end, ok := tag(key); ok {
		key = key[start:end]
	}
	var crc uint16
	for i := range len(key) {
		crc = crc<<8 ^ crcTable[byte(crc>>8)^key[i]]
	}
	return crc % Slots
}

// tag finds what stands between the first { and the next }, if that is not empty.
func tag(key string) (start, end int, ok bool) {
	start = strings.IndexByte(key, '{') + 1
	length := strings.IndexByte(key[start:], '}')
	return start, start + length, start > 0 && length > 0
}

// Layout is how one keyspace places its keys.
type Layout struct {
	Keyspace uint32
	Hashed   bool
}

// Encode gives the encoded key of a user's key.
func (l Layout) Encode(key string) string {
	return l.beside(key, key)
}

// beside encodes a key as if it had the slot of another.
func (l Layout) beside(other, key string) string {
	head := binary.BigEndian.AppendUint32(make([]byte, 0, 6), l.Keyspace)
	if l.Hashed {
		head = binary.BigEndian.AppendUint16(head, Slot(other))
	}
	return string(head) + key
}

// Whole is all encoded keys of the keyspace.
func (l Layout) Whole() Range {
	whole := Range{Start: Layout{Keyspace: l.Keyspace}.Encode("")}
	if l.Keyspace < math.MaxUint32 {
		whole.End = Layout{Keyspace: l.Keyspace + 1}.Encode("")
	}
	return whole
}

// EncodeRange gives the encoded range of users' keys; false if they do not lie side by side, being of several slots.
func (l Layout) EncodeRange(r Range) (Range, bool) {
	if l.Hashed {
		_, end, ok := tag(r.Start)
		if !ok || r.End == "" || r.End > PrefixEnd(r.Start[:end+1]) {
			return Range{}, false
		}
	}
	if r.End == "" {
		return Range{l.Encode(r.Start), l.Whole().End}, true
	}
	return Range{l.Encode(r.Start), l.beside(r.Start, r.End)}, true
}

// PrefixEnd is the first key after all that begin so; empty if there is none.
func PrefixEnd(prefix string) string {
	for i := len(prefix) - 1; i >= 0; i-- {
		if prefix[i] != 0xff {
			return prefix[:i] + string([]byte{prefix[i] + 1})
		}
	}
	return ""
}

// Range is the keys from Start on and before End. An empty End is no bound.
type Range struct {
	Start, End string
}

// IsEmpty tells whether no key can lie in it.
func (r Range) IsEmpty() bool {
	return r.End != "" && r.End <= r.Start
}

// Contains tells whether the key lies in it.
func (r Range) Contains(key string) bool {
	return r.Start <= key && (r.End == "" || key < r.End)
}

// Overlaps tells whether a key lies in both.
func (r Range) Overlaps(other Range) bool {
	return r.Contains(other.Start) || other.Contains(r.Start)
}

// Join makes one range of two; false if there are keys between them.
func (r Range) Join(other Range) (Range, bool) {
	if !r.Overlaps(other) && (r.End == "" || r.End != other.Start) && (other.End == "" || other.End != r.Start) {
		return r, false
	}
	joined := Range{Start: min(r.Start, other.Start)}
	if r.End != "" && other.End != "" {
		joined.End = max(r.End, other.End)
	}
	return joined, true
}
