// What is sent of the calls that wait, with the test in the sender's place.

package connection

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"example.com/kv/internal/fault"
	"example.com/kv/internal/pb"
	"google.golang.org/protobuf/proto"
)

func newLink() *Link {
	l := &Link{options: new(Options), cancel: func() {}}
	l.waiting = map[uint64]*call{}
	return l
}

// put returns once the call waits in the queue.
func put(ctx context.Context, l *Link, bytes int) <-chan *fault.Fault {
	ended := make(chan *fault.Fault, 1)
	go func() {
		request := &pb.PutRequest{Header: new(pb.RequestHeader), Value: make([]byte, bytes)}
		until := time.Now().Add(time.Minute)
		_, f := l.Call(ctx, &pb.PipelineCall{Request: &pb.PipelineCall_Put{Put: request}}, request.Header, Deadline{At: until, Limit: until})
		ended <- f
	}()
	synctest.Wait()
	return ended
}

func TestCallsThatWaitTogetherShareAMessageUpToItsSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLink()
		for _, bytes := range []int{1, 1, 1, gatheredBytesMax, 1} {
			put(t.Context(), l, bytes)
		}
		for _, want := range []int{3, 1, 1, 0} {
			var message pb.PipelineRequest
			if err := proto.Unmarshal(l.gather(), &message); err != nil || len(message.GetCalls()) != want {
				t.Fatalf("a message has %d calls, not %d (%v)", len(message.GetCalls()), want, err)
			}
		}
	})
}

func TestACallThatIsGivenUpInTheQueueIsNeverSentAndLeavesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLink()
		ctx, cancel := context.WithCancel(t.Context())
		ended := put(ctx, l, 1)
		cancel()
		if f := <-ended; f.MayBeApplied || l.gather() != nil || l.pending() != 0 {
			t.Fatalf("%+v, with %d pending", *f, l.pending())
		}
	})
}

func TestACallWhoseTimeEndsInTheQueueIsNotSent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLink()
		// The caller stands still, as in a process that was stopped and whose sender resumes first.
		resume := make(stalledContext)
		ended := put(resume, l, 1)
		time.Sleep(time.Minute)
		gathered := l.gather()
		close(resume)
		if f := <-ended; f.MayBeApplied || gathered != nil || l.pending() != 0 {
			t.Fatalf("%+v, with %d bytes sent and %d pending", *f, len(gathered), l.pending())
		}
	})
}

// stalledContext blocks the goroutine that starts to wait for it, until the channel is closed.
type stalledContext chan struct{}

func (stalledContext) Deadline() (time.Time, bool) { return time.Time{}, false }
func (stalledContext) Err() error                  { return nil }
func (stalledContext) Value(any) any               { return nil }

func (s stalledContext) Done() <-chan struct{} {
	<-s
	return nil
}

func TestOnlyWhatWasSentMayBeAppliedWhenTheLinkEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLink()
		sent := put(t.Context(), l, 1)
		l.gather()
		queued := put(t.Context(), l, 1)
		l.end(true, "it broke")
		after := put(t.Context(), l, 1)
		if !(<-sent).MayBeApplied || (<-queued).MayBeApplied || (<-after).MayBeApplied || l.pending() != 0 {
			t.Fatal("an outcome is wrong, or a call is left")
		}
	})
}

func TestAFullWindowHoldsBackWritesUntilItIsLiftedOrExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := newLink()
		write := new(pb.Session)
		expect := func(what string, session *pb.Session, wantSent bool) {
			t.Helper()
			ended := make(chan *fault.Fault, 1)
			go func() {
				header, until := &pb.RequestHeader{Session: session}, time.Now().Add(time.Minute)
				_, f := l.Call(t.Context(), new(pb.PipelineCall), header, Deadline{At: until, Limit: until})
				ended <- f
			}()
			synctest.Wait()
			if sent := l.gather() != nil; sent != wantSent {
				t.Fatalf("%s: sent is %t", what, sent)
			}
			if wantSent {
				return
			}
			if f := <-ended; f.Reason != fault.Overloaded || f.MayBeApplied || f.Retry != fault.Here || f.RetryAfter != 50*time.Millisecond {
				t.Fatalf("%s: %+v", what, *f)
			}
		}
		reply := func(id uint64, window uint32) {
			l.complete(&pb.PipelineResponse{Replies: []*pb.PipelineReply{{Id: id}}, CallsMax: window})
		}
		for range 3 {
			expect("without a window", write, true)
		}
		reply(1, 3)
		expect("the last write that fits", write, true)
		expect("a write in a full window", write, false)
		expect("a read in a full window", nil, true)
		l.complete(new(pb.PipelineResponse))
		expect("after a receipt", write, false)
		reply(2, 0)
		expect("after the window was lifted", write, true)
		reply(3, 2)
		time.Sleep(windowLifetime - time.Millisecond)
		expect("before the window expires", write, false)
		time.Sleep(time.Millisecond)
		expect("after the window expired", write, true)
	})
}

func TestAFullWindowDoesNotHoldBackRenewalsAndReleases(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		remove := func(key string) *pb.PipelineCall {
			return &pb.PipelineCall{Request: &pb.PipelineCall_Delete{Delete: &pb.DeleteRequest{Key: []byte(key)}}}
		}
		expire := func(expiries ...*pb.Expiry) *pb.PipelineCall {
			batch := new(pb.BatchWriteRequest)
			for _, expiry := range expiries {
				change := &pb.WriteOperation_Expire{Expire: &pb.ExpireOperation{Expiry: expiry}}
				batch.Operations = append(batch.Operations, &pb.WriteOperation{Operation: change})
			}
			return &pb.PipelineCall{Request: &pb.PipelineCall_BatchWrite{BatchWrite: batch}}
		}
		l := newLink()
		put(t.Context(), l, 1)
		l.gather()
		l.complete(&pb.PipelineResponse{Replies: []*pb.PipelineReply{{Id: 99}}, CallsMax: 1})
		expect := func(wantSent bool, requests ...*pb.PipelineCall) {
			t.Helper()
			for _, request := range requests {
				go func() {
					header, until := &pb.RequestHeader{Session: new(pb.Session)}, time.Now().Add(time.Minute)
					_, _ = l.Call(t.Context(), request, header, Deadline{At: until, Limit: until})
				}()
				synctest.Wait()
				if sent := l.gather() != nil; sent != wantSent {
					t.Errorf("%v: sent is %t", request, sent)
				}
			}
		}
		leased := &pb.Expiry{When: &pb.Expiry_LeaseMs{LeaseMs: 1000}}
		expect(true, expire(leased), remove("lease:01"), remove("lock:{a}:01"), remove("consumer:{a}:members:01"))
		expect(false, expire(&pb.Expiry{When: &pb.Expiry_AfterMs{AfterMs: 1000}}), expire(leased, leased), remove("lock"))
	})
}
