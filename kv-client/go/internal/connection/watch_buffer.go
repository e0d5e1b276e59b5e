// Holds the changes that a node has sent for one watch until the application reads them. Does no I/O.
//
// Invariants: the buffer is full only after a complete commit, so a commit of any size is delivered; progress
// notifications alone never fill it, so an unread watch of idle keys keeps its position current.

package connection

import (
	"bytes"
	"slices"
	"sync/atomic"

	"example.com/kv/internal/pb"
	"google.golang.org/protobuf/proto"
)

const (
	// watchEncodedBytesMax is the encoded size of unread changes at which a watch is suspended. It excludes their
	// overhead: a suspended watch needs history to resume, so a burst of small commits must fit.
	watchEncodedBytesMax = 4 << 20
	// While the buffers of a client take clientWatchBytesMax of memory together, each is full at watchBytesMin.
	clientWatchBytesMax = 64 << 20
	watchBytesMin       = 32 << 10
	// overheadBytes approximates the memory of a decoded message or change, beside its encoded size.
	overheadBytes = 256
)

type watchBuffer struct {
	// clientBytes is the memory of all buffers of the client.
	clientBytes *atomic.Int64
	messages    []bufferedMessage
	size        bufferSize
	// inCommit is set while the last message added awaits its continuation.
	inCommit bool
}

type bufferSize struct {
	encodedBytes, memoryBytes int
}

type bufferedMessage struct {
	*pb.WatchChanges
	size bufferSize
	// isProgress is set if the message only advances a position.
	isProgress bool
}

// add appends a message, and reports whether the buffer is now full.
func (b *watchBuffer) add(changes *pb.WatchChanges) (isFull bool) {
	if len(changes.GetChanges()) == 0 && !b.inCommit && !changes.GetGoesOn() {
		b.dropProgressOf(changes.GetPosition())
		b.messages = append(b.messages, bufferedMessage{WatchChanges: changes, isProgress: true})
		return false
	}
	size := sizeOf(changes)
	b.messages = append(b.messages, bufferedMessage{WatchChanges: changes, size: size})
	b.size.encodedBytes += size.encodedBytes
	b.size.memoryBytes += size.memoryBytes
	exceedsShare := b.clientBytes.Add(int64(size.memoryBytes)) >= clientWatchBytesMax && b.size.memoryBytes >= watchBytesMin
	b.inCommit = changes.GetGoesOn()
	return !b.inCommit && (b.size.encodedBytes >= watchEncodedBytesMax || exceedsShare)
}

// dropProgressOf removes the unread progress notification that a newer one for the same range replaces.
func (b *watchBuffer) dropProgressOf(position *pb.WatchPosition) {
	for i, message := range slices.Backward(b.messages) {
		earlier := message.GetPosition()
		if bytes.Equal(earlier.GetStart(), position.GetStart()) && bytes.Equal(earlier.GetEnd(), position.GetEnd()) {
			if message.isProgress {
				b.messages = slices.Delete(b.messages, i, i+1)
			}
			return
		}
	}
}

// take removes the oldest message. It returns nil if the buffer is empty.
func (b *watchBuffer) take() *pb.WatchChanges {
	if len(b.messages) == 0 {
		return nil
	}
	oldest := b.messages[0]
	b.messages[0] = bufferedMessage{}
	b.messages = b.messages[1:]
	b.release(oldest.size)
	return oldest.WatchChanges
}

// clear discards all messages.
func (b *watchBuffer) clear() {
	b.messages = nil
	b.release(b.size)
}

func (b *watchBuffer) release(size bufferSize) {
	b.size.encodedBytes -= size.encodedBytes
	b.size.memoryBytes -= size.memoryBytes
	b.clientBytes.Add(-int64(size.memoryBytes))
}

func sizeOf(changes *pb.WatchChanges) bufferSize {
	encoded := proto.Size(changes)
	return bufferSize{encoded, encoded + overheadBytes*(1+len(changes.GetChanges()))}
}
