// Holds the changes that a node has sent for one watch until the application reads them. Does no I/O.
//
// Invariants: the buffer is full only after a complete commit, so a commit of any size is delivered; progress
// notifications alone never fill it, so an unread watch of idle keys keeps its position current.

package connection

import (
	"bytes"
	"slices"

	"example.com/kv/internal/pb"
)

const (
	// watchBufferBytes is the size of unread changes at which a watch is suspended.
	watchBufferBytes = 1 << 20
	// overheadBytes approximates the memory of a message or a change, beside its keys and values.
	overheadBytes = 256
)

type watchBuffer struct {
	messages []bufferedMessage
	bytes    int
	// inCommit is set while the last message added awaits its continuation.
	inCommit bool
}

type bufferedMessage struct {
	*pb.WatchChanges
	bytes int
	// isProgress is set if the message only advances a position.
	isProgress bool
}

// add appends a message, and reports whether the buffer is now full.
func (b *watchBuffer) add(changes *pb.WatchChanges) (isFull bool) {
	message := bufferedMessage{WatchChanges: changes}
	message.isProgress = len(changes.GetChanges()) == 0 && !b.inCommit && !changes.GetGoesOn()
	if message.isProgress {
		b.dropProgressOf(changes.GetPosition())
	} else {
		message.bytes = sizeOf(changes)
	}
	b.messages = append(b.messages, message)
	b.bytes += message.bytes
	b.inCommit = changes.GetGoesOn()
	return b.bytes >= watchBufferBytes && !b.inCommit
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
	b.bytes -= oldest.bytes
	return oldest.WatchChanges
}

func sizeOf(changes *pb.WatchChanges) int {
	size := overheadBytes
	for _, change := range changes.GetChanges() {
		entry := change.GetEntry()
		size += overheadBytes + len(entry.GetKey()) + len(entry.GetValue()) + len(change.GetPrevious().GetValue())
	}
	return size
}
