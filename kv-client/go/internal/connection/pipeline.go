// Multiplexes requests over one Pipeline stream to a node, batching concurrent calls into one message.
//
// Invariants: a call is tracked until it completes, fails or is cancelled; a call that is cancelled or reaches its
// limit while queued is never sent; when the stream ends, all its calls fail and it accepts no more. Until its limit, a
// call does not time out while bulk data moves on the connection, because it may be waiting behind that data. A call to
// a leader times out early if the stream is silent and the shard has another leader.

package connection

import (
	"container/list"
	"context"
	"errors"
	"io"
	"maps"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"example.com/kv/internal/fault"
	"example.com/kv/internal/pb"
	"example.com/kv/internal/timeouts"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
)

const (
	// callsMax is the most calls that nodes take in a message.
	callsMax = 4096
	// A message of several calls stays below gatheredBytesMax: more only delays the first of them.
	gatheredBytesMax = 1 << 20
	// wayBack is the most time that is kept for an answer on its way.
	wayBack = 50 * time.Millisecond
	// windowLifetime is how long the window of an overloaded node applies, unless another response renews it.
	windowLifetime = 10 * time.Second
)

type pipeline struct {
	stream grpc.ClientStream
	lastID atomic.Uint64
	// confirmed is set once the node has served a call that named the cluster.
	confirmed atomic.Bool
	// suspect is set when a call was given up without an answer.
	suspect atomic.Bool
	// progress grows while bulk data moves on the connection, in either direction.
	progress atomic.Uint64
	// wake tells the sender that the queue holds something.
	wake chan struct{}

	mu      sync.Mutex
	waiting map[uint64]*call
	// queue has the calls that were not sent yet. Each has a caller that waits, which is what bounds it.
	queue list.List
	// window is the number of unanswered calls from which writes are held back, until windowEnd. 0 is no limit.
	window    uint32
	windowEnd time.Time
	// silentSince is since when the node has owed a response without sending any; zero if it owes none.
	silentSince time.Time
}

type call struct {
	// encoded is a PipelineRequest of this call alone. Several of them in a row are one of all.
	encoded []byte
	// queued is nil once it is sent.
	queued *list.Element
	// limit is the time from which the call is not sent.
	limit time.Time
	// answer gets one reply; nil if the link has ended or the call times out early.
	answer       chan *pb.PipelineReply
	hasSuccessor func() bool
}

// Deadline is when a call times out.
type Deadline struct {
	At time.Time
	// Extension is the time that the call gains whenever it is due and its connection has made progress.
	Extension time.Duration
	// Limit is the latest time to which At may move.
	Limit time.Time
	// HasSuccessor, if set, is polled while the stream is silent. The call times out once it returns true.
	HasSuccessor func() bool
}

func (d *Deadline) moveTo(at time.Time) {
	if d.At = at; at.After(d.Limit) {
		d.At = d.Limit
	}
}

// TimeoutMs is what a node is told of a deadline: a little less, so that it says what it waited for before the client
// gives up.
func TimeoutMs(deadline time.Time) uint32 {
	left := time.Until(deadline)
	return uint32(min(max((left-min(left/10, wayBack)).Milliseconds(), 1), 60_000))
}

// Call sends a request, whose header this is, and waits for its reply. Nothing refers to the request once it returns.
func (l *Link) Call(ctx context.Context, request *pb.PipelineCall, header *pb.RequestHeader, deadline Deadline) (*pb.PipelineReply, *fault.Fault) {
	if l.denied != nil {
		return nil, l.denied
	}
	if l.confirmed.Load() {
		header.ClusterId = ""
	}
	request.Id, header.TimeoutMs = l.lastID.Add(1), TimeoutMs(deadline.At)
	message := &pb.PipelineRequest{Calls: []*pb.PipelineCall{request}}
	encoded, err := proto.Marshal(message)
	if allowance := timeouts.SizeAllowance(len(encoded)); err == nil && allowance > 0 {
		deadline.moveTo(deadline.At.Add(allowance))
		header.TimeoutMs = TimeoutMs(deadline.At)
		encoded, err = proto.MarshalOptions{}.MarshalAppend(encoded[:0], message)
	}
	if err != nil {
		return nil, fault.Invalid("request", "%v", err)
	}
	if len(encoded) > messageBytesMax {
		// The transport would end the stream, and with it everyone's calls.
		return nil, fault.Invalid("request", "has %d bytes, but the limit is %d; a value is limited to 1 MiB, or 1.5 MiB in an etcd keyspace", len(encoded), messageBytesMax)
	}
	isLimited := header.GetSession() != nil && !renewsOrReleases(request)
	reply, f := l.await(ctx, request.GetId(), encoded, isLimited, deadline)
	switch {
	case f != nil:
		return nil, f
	case reply.GetFailure() != nil:
		return nil, l.refusal(ctx, deadline.At, fault.FromFailure(reply.GetFailure()))
	case header.GetClusterId() != "":
		l.confirmed.Store(true)
	}
	l.tokenSource().accepted()
	return reply, nil
}

func (l *Link) await(ctx context.Context, id uint64, encoded []byte, isLimited bool, deadline Deadline) (*pb.PipelineReply, *fault.Fault) {
	c := &call{encoded: encoded, limit: deadline.Limit, answer: make(chan *pb.PipelineReply, 1), hasSuccessor: deadline.HasSuccessor}
	if f := l.enter(id, c, isLimited); f != nil {
		return nil, f
	}
	late := time.NewTimer(time.Until(deadline.At))
	defer late.Stop()
	for progress := l.progress.Load(); ; {
		select {
		case reply := <-c.answer:
			if reply != nil {
				return reply, nil
			}
			if ended := l.ended.Load(); ended != nil {
				return nil, fault.Broken(l.address, ended.why, l.leave(id, c))
			}
		case <-ctx.Done():
		case <-late.C:
			if latest := l.progress.Load(); latest != progress && deadline.At.Before(deadline.Limit) {
				progress = latest
				deadline.moveTo(time.Now().Add(deadline.Extension))
				late.Reset(time.Until(deadline.At))
				continue
			}
		}
		l.suspect.Store(true)
		return nil, fault.Late(l.address, l.leave(id, c))
	}
}

func (l *Link) enter(id uint64, c *call, isLimited bool) *fault.Fault {
	l.mu.Lock()
	defer l.mu.Unlock()
	if ended := l.ended.Load(); ended != nil {
		return fault.Broken(l.address, ended.why, false)
	}
	if isLimited && l.window > 0 && uint32(len(l.waiting)) >= l.window && time.Now().Before(l.windowEnd) {
		return fault.WindowFull(l.address)
	}
	l.waiting[id], c.queued = c, l.queue.PushBack(c)
	if l.silentSince.IsZero() {
		l.silentSince = time.Now()
	}
	if l.queue.Len() == 1 {
		signal(l.wake)
	}
	return nil
}

// leave takes a call out, and tells whether it was sent.
func (l *Link) leave(id uint64, c *call) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.waiting, id)
	if c.queued != nil {
		l.queue.Remove(c.queued)
	}
	return c.queued == nil
}

// pending counts the calls without an answer.
func (l *Link) pending() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return len(l.waiting)
}

func (l *Link) send() {
	for {
		select {
		case <-l.wake:
		case <-l.ctx.Done():
			return
		}
		// Callers that one message has just answered are about to come again. Alone, a call loses nothing by this.
		runtime.Gosched()
		for gathered := l.gather(); gathered != nil; gathered = l.gather() {
			// Fields that a message does not know are written as they are.
			message := new(pb.PipelineRequest)
			message.ProtoReflect().SetUnknown(gathered)
			if l.stream.SendMsg(message) != nil {
				// The receiver is told why.
				return
			}
		}
	}
}

// gather takes what fits into a message out of the queue. From then on it may have been applied.
func (l *Link) gather() (gathered []byte) {
	l.mu.Lock()
	defer l.mu.Unlock()
	now := time.Now()
	for n := 0; n < callsMax && l.queue.Len() > 0 && l.ended.Load() == nil; {
		c := l.queue.Front().Value.(*call)
		if !now.Before(c.limit) {
			// After a stall of the process, the sender may run before the caller's timer. The call counts as unsent.
			l.queue.Remove(c.queued)
			continue
		}
		if gathered == nil {
			gathered = c.encoded
		} else if len(gathered)+len(c.encoded) <= gatheredBytesMax {
			gathered = append(gathered, c.encoded...)
		} else {
			break
		}
		l.queue.Remove(c.queued)
		c.queued, c.encoded = nil, nil
		n++
	}
	return gathered
}

func (l *Link) receive() {
	for {
		var response pb.PipelineResponse
		if err := l.stream.RecvMsg(&response); errors.Is(err, io.EOF) {
			l.end(false, "the node ended the stream")
			return
		} else if err != nil {
			l.end(true, status.Convert(err).Message())
			return
		}
		l.complete(&response)
	}
}

// complete passes the replies of a response to their callers, and sets or lifts the window.
func (l *Link) complete(response *pb.PipelineResponse) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(response.GetReplies()) == 0 {
		// A receipt: the node is receiving this client's requests.
		l.progress.Add(1)
	} else if l.window = response.GetCallsMax(); l.window > 0 {
		l.windowEnd = time.Now().Add(windowLifetime)
	}
	for _, reply := range response.GetReplies() {
		if c := l.waiting[reply.GetId()]; c != nil {
			delete(l.waiting, reply.GetId())
			c.answer <- reply
		}
	}
	l.silentSince = time.Time{}
	if len(l.waiting) > 0 {
		l.silentSince = time.Now()
	}
}

// monitorSilence times out the calls of a silent stream whose shards have other leaders, until the link ends.
func (l *Link) monitorSilence() {
	for {
		silence, calls := l.silence()
		for id, c := range calls {
			if c.hasSuccessor != nil && c.hasSuccessor() {
				l.timeOut(id)
			}
		}
		select {
		case <-time.After(timeouts.SilenceCheckDelay(silence)):
		case <-l.ctx.Done():
			return
		}
	}
}

// silence returns how long the node has owed a response, and the calls to check.
func (l *Link) silence() (silence time.Duration, calls map[uint64]*call) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.silentSince.IsZero() {
		silence = time.Since(l.silentSince)
	}
	if silence >= timeouts.Silence {
		calls = maps.Clone(l.waiting)
	}
	return silence, calls
}

func (l *Link) timeOut(id uint64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if c := l.waiting[id]; c != nil {
		delete(l.waiting, id)
		c.answer <- nil
	}
}

// end fails all calls. The first word of why counts.
func (l *Link) end(failed bool, why string) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.ended.CompareAndSwap(nil, &ending{failed, why, time.Now()}) {
		return
	}
	for _, c := range l.waiting {
		c.answer <- nil
	}
	clear(l.waiting)
	l.cancel()
}
