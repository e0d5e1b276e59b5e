// Multiplexes the watches of a link over one Watch stream, which lasts as long as it has watches.
//
// Invariants: the stream is always read, so no watch delays another; a watch whose buffer is full is suspended, which
// stops it at the node; when the stream ends, so do all its watches.
//
// Not here: choosing a node (package execute), and resuming from a position (package kv).

package connection

import (
	"container/list"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"example.com/kv/internal/fault"
	"example.com/kv/internal/pb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
)

// watchesPerStreamMax is below the 16,384 watches that a node accepts on one stream. Further watches get another stream.
const watchesPerStreamMax = 16_000

// ErrSuspended ends a watch whose buffer was full. The watch can resume at once.
var ErrSuspended = &fault.Fault{Silence: fault.Lost, Message: "the watch was suspended until its changes are read"}

var errStopped = &fault.Fault{Silence: fault.Lost, Message: "the watch was stopped"}

// watchStreams is the state that the watches of a link share. Its lock also guards all their streams and watches.
type watchStreams struct {
	mu sync.Mutex
	// current takes new watches, unless it is nil or full.
	current *watchStream
	// clientBytes is the memory of the watch buffers of all links.
	clientBytes *atomic.Int64
}

type watchStream struct {
	link    *Link
	cancel  context.CancelFunc
	lastID  uint64
	watches map[uint64]*Watch
	// unsent has at most one *pb.WatchRequest for each watch that is running here or at the node.
	unsent list.List
	// wake tells the sender that a request is unsent.
	wake chan struct{}
}

// Watch is a watch at one node.
type Watch struct {
	stream *watchStream
	id     uint64
	// start is the request's element of unsent, until the request is sent.
	start   *list.Element
	started *pb.WatchStarted
	buffer  watchBuffer
	ended   *fault.Fault
	updated chan struct{}
}

// Watch starts a watch, and waits for the node's confirmation until the deadline. The context applies only to starting.
func (l *Link) Watch(ctx context.Context, start *pb.StartWatch, deadline time.Time) (*Watch, *fault.Fault) {
	if l.denied != nil {
		return nil, l.denied
	}
	// The transport would end the stream, and with it the other watches.
	if size := proto.Size(start) + overheadBytes; size > messageBytesMax {
		return nil, fault.Invalid("request", "has %d bytes, but the limit is %d", size, messageBytesMax)
	}
	w := l.addWatch(start)
	if w == nil {
		return nil, fault.Broken(l.address, l.ended.Load().why, false)
	}
	late := time.NewTimer(time.Until(deadline))
	defer late.Stop()
	select {
	case <-w.updated:
		if w.Started() != nil {
			l.tokenSource().accepted()
			return w, nil
		}
	case <-ctx.Done():
	case <-late.C:
	}
	if ended := w.stop(); ended != errStopped && ended != ErrSuspended {
		return nil, l.refusal(ctx, deadline, ended)
	}
	return nil, fault.Late(l.address, false)
}

// addWatch queues the request that starts a watch. It returns nil if the link has ended.
func (l *Link) addWatch(start *pb.StartWatch) *Watch {
	l.watches.mu.Lock()
	defer l.watches.mu.Unlock()
	s := l.watches.current
	if s == nil || len(s.watches) >= watchesPerStreamMax {
		ctx, cancel := context.WithCancel(l.ctx)
		s = &watchStream{link: l, cancel: cancel, watches: map[uint64]*Watch{}, wake: make(chan struct{}, 1)}
		if !l.spawn(func() { s.run(ctx) }) {
			cancel()
			return nil
		}
		l.watches.current = s
	}
	s.lastID++
	w := &Watch{stream: s, id: s.lastID, buffer: watchBuffer{clientBytes: l.watches.clientBytes}, updated: make(chan struct{}, 1)}
	w.start = s.enqueue(&pb.WatchRequest{WatchId: w.id, Request: &pb.WatchRequest_Start{Start: start}})
	s.watches[w.id] = w
	return w
}

// Started returns the node's confirmation.
func (w *Watch) Started() *pb.WatchStarted {
	w.stream.link.watches.mu.Lock()
	defer w.stream.link.watches.mu.Unlock()
	return w.started
}

// Take returns the next message. After the last message it returns why the watch has ended. If it returns neither, wait
// for [Watch.Updated].
func (w *Watch) Take() (*pb.WatchChanges, *fault.Fault) {
	w.stream.link.watches.mu.Lock()
	defer w.stream.link.watches.mu.Unlock()
	if changes := w.buffer.take(); changes != nil {
		return changes, nil
	}
	return nil, w.ended
}

// Updated receives a value when [Watch.Take] may have a new result.
func (w *Watch) Updated() <-chan struct{} {
	return w.updated
}

// Stop ends the watch and discards its unread changes.
func (w *Watch) Stop() {
	w.stop()
}

// stop returns why the watch has ended, which may have been earlier.
func (w *Watch) stop() *fault.Fault {
	w.stream.link.watches.mu.Lock()
	defer w.stream.link.watches.mu.Unlock()
	if w.ended == nil {
		w.stream.stopAtNode(w, errStopped)
	}
	w.buffer.clear()
	return w.ended
}

// run serves the stream until it fails or has no watches.
func (s *watchStream) run(ctx context.Context) {
	s.link.others.Add(1)
	defer s.link.others.Add(-1)
	why := s.exchange(ctx)
	s.link.watches.mu.Lock()
	defer s.link.watches.mu.Unlock()
	for _, w := range s.watches {
		s.remove(w, why)
	}
}

func (s *watchStream) exchange(ctx context.Context) *fault.Fault {
	ctx, f := s.link.authorize(ctx)
	if f != nil {
		return f
	}
	stream, err := s.link.newStream(ctx, pb.MethodWatch)
	if err != nil {
		return fault.FromStatus(s.link.address, err)
	}
	var sender sync.WaitGroup
	defer sender.Wait()
	defer s.cancel()
	sender.Go(func() { s.send(ctx, stream) })
	for {
		response := new(pb.WatchResponse)
		if err := stream.RecvMsg(response); err != nil {
			return fault.FromStatus(s.link.address, err)
		}
		s.dispatch(response)
	}
}

func (s *watchStream) send(ctx context.Context, stream grpc.ClientStream) {
	for {
		for request := s.dequeue(); request != nil; request = s.dequeue() {
			if stream.SendMsg(request) != nil {
				// The receiver gets the reason.
				return
			}
		}
		select {
		case <-s.wake:
		case <-ctx.Done():
			return
		}
	}
}

// dequeue returns nil if all requests are sent.
func (s *watchStream) dequeue() *pb.WatchRequest {
	s.link.watches.mu.Lock()
	defer s.link.watches.mu.Unlock()
	if s.unsent.Len() == 0 {
		return nil
	}
	request := s.unsent.Remove(s.unsent.Front()).(*pb.WatchRequest)
	if w := s.watches[request.GetWatchId()]; w != nil {
		w.start = nil
	}
	return request
}

func (s *watchStream) dispatch(response *pb.WatchResponse) {
	s.link.watches.mu.Lock()
	defer s.link.watches.mu.Unlock()
	w := s.watches[response.GetWatchId()]
	switch {
	case w == nil:
		// The node sent this before it received the request to stop.
		return
	case response.GetStarted() != nil:
		w.started = response.GetStarted()
	case response.GetEnded() != nil:
		why := fault.FromFailure(response.GetEnded())
		if why.Reason == fault.Unauthenticated {
			// A stream keeps the credentials that it was opened with.
			s.retire()
		}
		s.remove(w, why)
	case response.GetChanges() != nil && w.buffer.add(response.GetChanges()):
		s.stopAtNode(w, ErrSuspended)
	}
	signal(w.updated)
}

// enqueue requires the lock.
func (s *watchStream) enqueue(request *pb.WatchRequest) *list.Element {
	signal(s.wake)
	return s.unsent.PushBack(request)
}

// stopAtNode ends a watch that the node has not ended. It requires the lock.
func (s *watchStream) stopAtNode(w *Watch, why *fault.Fault) {
	if w.start != nil {
		s.unsent.Remove(w.start)
	} else {
		s.enqueue(&pb.WatchRequest{WatchId: w.id, Request: &pb.WatchRequest_Stop{Stop: new(pb.StopWatch)}})
	}
	s.remove(w, why)
}

// remove ends a watch, and the stream with its last watch. It requires the lock.
func (s *watchStream) remove(w *Watch, why *fault.Fault) {
	w.ended = why
	signal(w.updated)
	delete(s.watches, w.id)
	if len(s.watches) == 0 {
		s.retire()
		s.cancel()
	}
}

// retire makes new watches use another stream. It requires the lock.
func (s *watchStream) retire() {
	if s.link.watches.current == s {
		s.link.watches.current = nil
	}
}

// signal wakes the receiver of a channel with a capacity of one, and never blocks.
func signal(wake chan<- struct{}) {
	select {
	case wake <- struct{}{}:
	default:
	}
}
