// The limits of a watch's buffer.

package connection

import (
	"slices"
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
	var b watchBuffer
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
	var b watchBuffer
	large := &pb.KeyChange{Entry: &pb.KeyValue{Value: make([]byte, watchBufferBytes)}}
	if b.add(&pb.WatchChanges{Changes: []*pb.KeyChange{large}, GoesOn: true}) || !b.add(progressTo("a", 5)) {
		t.Fatal("the buffer must be full after the commit's last message, and not before")
	}
	b.add(progressTo("a", 6))
	if got := places(&b); !slices.Equal(got, []uint64{0, 5, 6}) || b.bytes != 0 {
		t.Fatal(got, b.bytes)
	}
}
