// The limits of a watch's buffer.

package connection

import (
	"slices"
	"sync/atomic"
	"testing"

	"example.com/kv/internal/pb"
)

func progressTo(start string, place uint64) *pb.WatchChanges {
	return &pb.WatchChanges{Position: &pb.WatchPosition{Start: []byte(start), Place: place}}
}

func places(b *watchBuffer) (all []uint64) {
	for message := b.take(); message != nil; message = b.take() {
		all = append(all, message.GetPosition().GetPlace())
	}
	return all
}

func TestProgressReplacesEarlierProgressOfItsRange(t *testing.T) {
	b := watchBuffer{clientBytes: new(atomic.Int64)}
	for place := range uint64(100_000) {
		if b.add(progressTo([]string{"a", "b"}[place%2], place)) {
			t.Fatal("progress has filled the buffer")
		}
	}
	if got := places(&b); !slices.Equal(got, []uint64{99_998, 99_999}) {
		t.Fatal(got)
	}
}

func TestABufferIsFullOnlyAfterACommitAndKeepsItsEmptyLastMessage(t *testing.T) {
	b := watchBuffer{clientBytes: new(atomic.Int64)}
	large := &pb.KeyChange{Entry: &pb.KeyValue{Value: make([]byte, watchEncodedBytesMax)}}
	if b.add(&pb.WatchChanges{Changes: []*pb.KeyChange{large}, GoesOn: true}) || !b.add(progressTo("a", 5)) {
		t.Fatal("the buffer must be full after the commit's last message, and not before")
	}
	b.add(progressTo("a", 6))
	if got := places(&b); !slices.Equal(got, []uint64{0, 5, 6}) || b.clientBytes.Load() != 0 {
		t.Fatal(got, b.size)
	}
}

func commitOf(valueBytes int) *pb.WatchChanges {
	return &pb.WatchChanges{Changes: []*pb.KeyChange{{Entry: &pb.KeyValue{Value: make([]byte, valueBytes)}}}}
}

func TestABurstOfSmallCommitsFits(t *testing.T) {
	b := watchBuffer{clientBytes: new(atomic.Int64)}
	for n := range 30_000 {
		if b.add(commitOf(100)) {
			t.Fatal("full after", n)
		}
	}
}

func TestBuffersShrinkWhileTheClientHoldsTooMuch(t *testing.T) {
	large := watchBuffer{clientBytes: new(atomic.Int64)}
	small := watchBuffer{clientBytes: large.clientBytes}
	large.add(commitOf(clientWatchBytesMax))
	if small.add(commitOf(100)) || !small.add(commitOf(watchBytesMin)) {
		t.Fatal("the buffer must be full at its minimum, and not before")
	}
	large.clear()
	if small.add(commitOf(watchBytesMin)) {
		t.Fatal("the memory of a cleared buffer still counts")
	}
}
