package main

import (
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math/rand/v2"
	"time"

	"go.etcd.io/etcd/api/v3/mvccpb"
)

// A value has a checksum of its key and its other bytes, its creation time, random bytes, and optionally zeros.
const (
	checksumBytes    = 4
	valueHeaderBytes = checksumBytes + 8
)

var (
	castagnoli   = crc32.MakeTable(crc32.Castagnoli)
	processStart = time.Now()
)

// key names an object. Keys sort by index, and none is a prefix of another.
func (l *load) key(index int) string {
	return fmt.Sprintf("%snamespace-%06d/object-%09d", l.prefix, index/1000, index)
}

func checksum(key, value []byte) uint32 {
	return crc32.Update(crc32.Checksum(key, castagnoli), castagnoli, value[checksumBytes:])
}

func (l *load) value(key string, created time.Time) string {
	value := make([]byte, checksumBytes, l.valueBytes+8)
	value = binary.LittleEndian.AppendUint64(value, uint64(created.Sub(processStart)))
	random := rand.NewPCG(rand.Uint64(), rand.Uint64())
	for len(value) < l.valueBytes*l.randomPercent/100 {
		value = binary.LittleEndian.AppendUint64(value, random.Uint64())
	}
	value = value[:l.valueBytes]
	binary.LittleEndian.PutUint32(value, checksum([]byte(key), value))
	return string(value)
}

// createdAt returns the creation time of a value that this process wrote.
func createdAt(value []byte) time.Time {
	return processStart.Add(time.Duration(binary.LittleEndian.Uint64(value[checksumBytes:])))
}

func checkObject(object *mvccpb.KeyValue) error {
	if len(object.Value) < valueHeaderBytes || binary.LittleEndian.Uint32(object.Value) != checksum(object.Key, object.Value) {
		return fmt.Errorf("%s has a value that was not written to it", object.Key)
	}
	return nil
}
