// Package execute runs one request with retries: it finds the shard, chooses a node, sends, and applies the retry
// policy.
//
// Invariants: all attempts of a write carry the same client id and sequence, unless it was aborted with YIELDED; a
// request ends by its deadline; if the outcome of any attempt is unknown, so is the request's.
package execute

import (
	"cmp"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	"example.com/kv/internal/connection"
	"example.com/kv/internal/fault"
	"example.com/kv/internal/pb"
	"example.com/kv/internal/retry"
	"example.com/kv/internal/routes"
	"example.com/kv/internal/session"
	"example.com/kv/internal/timeouts"
	"google.golang.org/grpc/codes"
)

// Kind is what a request does at its shard.
type Kind int

// It changes something, reads what only the leader knows, or reads from any replica.
const (
	Write Kind = iota
	Read
	ReadAnywhere
)

// Target is what a request is about. It goes to the shard of Key.
type Target struct {
	Key string
	// Encoded tells that Key is no user's key.
	Encoded bool
	// Others are further keys. Those of a read must lie in the same shard.
	Others []string
	// AllShards lets the node visit the shards itself. Key then only chooses the node.
	AllShards bool
}

// Message makes a request around a header, which each attempt fills in.
type Message func(*pb.RequestHeader) *pb.PipelineCall

// request is what is remembered between attempts.
type request struct {
	*Scope
	course
	kind   Kind
	target Target
	call   *pb.PipelineCall
	header *pb.RequestHeader
	write  *session.Write
	// link is that of the attempt that made the outcome unknown; until then, that of the last attempt.
	link *connection.Link
	// sentAt is the wall-clock time at which that attempt was sent. The deadline alone does not limit how long a write
	// is sent again, because the monotonic clock stops while the machine is suspended.
	sentAt time.Time
	// avoid did not serve the last attempt.
	avoid string
	// turn is where the turn through the replicas begins; random, so that clients spread.
	turn int
	// attemptTimeout grows after slow attempts.
	attemptTimeout time.Duration
}

// Answer is the reply to a request, with the route by which it came.
type Answer struct {
	Reply    *pb.PipelineReply
	Route    *routes.Route
	Attempts int
}

// Execute sends a request until it succeeds or cannot be retried.
func (s *Scope) Execute(ctx context.Context, kind Kind, target Target, message Message) (Answer, *Failure) {
	header := &pb.RequestHeader{Keyspace: s.wireName(), KeyspaceIdentity: s.identity()}
	r := request{Scope: s, course: s.newCourse(ctx), kind: kind, target: target, call: message(header), header: header}
	r.turn, r.attemptTimeout = rand.IntN(1<<16), s.options.AttemptTimeout
	finishes := make([]func(int, *Failure), len(s.options.Hooks))
	for i, hook := range s.options.Hooks {
		trace, finish := hook(ctx, r.operation(), s.Name)
		header.Trace, finishes[i] = cmp.Or(trace, header.Trace), finish
	}
	reply, route, failure := r.run(ctx)
	for _, finish := range slices.Backward(finishes) {
		finish(r.attempts, failure)
	}
	return Answer{reply, route, r.attempts}, failure
}

// operation returns the call's name in the protocol.
func (r *request) operation() string {
	call := r.call.ProtoReflect()
	return string(call.WhichOneof(call.Descriptor().Oneofs().ByName("request")).Name())
}

func (r *request) run(ctx context.Context) (*pb.PipelineReply, *routes.Route, *Failure) {
	defer r.finishWrite()
	for {
		if failure := r.over(ctx, r.Core); failure != nil {
			return nil, nil, failure
		}
		r.attempts++
		began := time.Now()
		deadline := earlier(r.deadline, began.Add(r.attemptTimeout))
		route, asked, f := r.aim(ctx, deadline)
		if f == nil {
			var reply *pb.PipelineReply
			if reply, f = r.send(ctx, route, asked, deadline); f == nil {
				r.budget.Earn()
				return reply, route, nil
			}
		}
		r.attemptTimeout = timeouts.Next(r.attemptTimeout, time.Since(began))
		if failure := r.recover(ctx, f, asked); failure != nil {
			return nil, nil, failure
		}
	}
}

// aim finds the shard and the node. It fetches routes if there are none, or a hole where the target should be.
func (r *request) aim(ctx context.Context, deadline time.Time) (*routes.Route, choice, *fault.Fault) {
	known, f := r.known(ctx, deadline)
	if f != nil {
		return nil, choice{}, f
	}
	route, f := r.locate(known)
	if route == nil && f == nil {
		if known, f = r.refresh(ctx, deadline); f == nil {
			route, f = r.locate(known)
		}
	}
	if f != nil {
		return nil, choice{}, f
	}
	if route == nil {
		return nil, choice{}, fault.NotYet(fmt.Sprintf("keyspace %q has no shard for the key yet", r.Name))
	}
	asked := r.choose(route)
	if asked.node == nil {
		return nil, choice{}, fault.NotYet(fmt.Sprintf("no replica of shard %d is known yet", route.Shard))
	}
	return route, asked, nil
}

// locate gives the shard that holds the target; nil in a hole.
func (r *request) locate(known *routes.Routes) (*routes.Route, *fault.Fault) {
	if f := r.checkNotReplaced(known); f != nil {
		return nil, f
	}
	if r.target.Encoded {
		return known.At(r.target.Key), nil
	}
	route := known.Of(r.target.Key)
	if route == nil || r.kind == Write {
		return route, nil
	}
	for _, key := range r.target.Others {
		if other := known.Of(key); other == nil {
			return nil, nil
		} else if other != route {
			message := fmt.Sprintf("the keys span shards %d and %d", route.Shard, other.Shard)
			return nil, &fault.Fault{Reason: fault.CrossShard, Message: message}
		}
	}
	return route, nil
}

func (r *request) send(ctx context.Context, route *routes.Route, asked choice, deadline time.Time) (*pb.PipelineReply, *fault.Fault) {
	if r.kind == Write && r.write == nil {
		r.write = r.laneOf(route).Begin()
	}
	connected := deadline
	if asked.hasOther {
		connected = within(deadline, connection.Patience)
	}
	link, f := asked.node.Link(ctx, connected)
	if f != nil {
		return nil, f
	}
	if !r.mayBeApplied {
		r.link = link
	} else if r.link != nil && !r.link.HasSameUser(link) {
		const why = "the write may have been applied, and is not repeated because the new token may name another user"
		return nil, &fault.Fault{Reason: fault.OutcomeUnknown, Code: codes.Unavailable, Retry: fault.Never, Message: why}
	}
	limit, f := r.resendLimit()
	if f != nil {
		return nil, f
	}
	header := r.header
	header.ClusterId, header.ShardId, header.Epoch = r.Cluster(), route.Shard, route.Epoch
	header.WrongNode = pb.WrongNode_WRONG_NODE_REDIRECT
	if r.target.AllShards {
		header.ShardId, header.Epoch = 0, 0
	}
	if asked.replica == 0 || r.target.AllShards {
		header.WrongNode = pb.WrongNode_WRONG_NODE_FORWARD
	}
	if r.kind == Write {
		header.Session, header.SeenTimestamp = r.write.Session(), r.seen.Load()
	}
	until := connection.Deadline{At: earlier(deadline, limit), Extension: r.attemptTimeout, Limit: limit}
	until.HasSuccessor = r.leaderCheck(route, asked.replica, r.attempts)
	reply, f := link.Call(ctx, r.call, header, until)
	if f != nil {
		return nil, asked.node.WithoutStrangers(f)
	}
	told := headerOf(reply)
	r.NoteSeen(told.GetTimestamp())
	if asked.replica == 0 && !r.target.AllShards && r.kind != ReadAnywhere && told.GetNodeId() != 0 {
		route.Leader.Store(told.GetNodeId())
	}
	return reply, nil
}

// resendLimit returns the time until which an attempt that is ready may be sent, or a fault if that time has passed.
func (r *request) resendLimit() (time.Time, *fault.Fault) {
	if r.kind != Write {
		return r.deadline, nil
	}
	// Round removes the monotonic reading.
	now := r.options.WallClock().Round(0)
	if !r.mayBeApplied || r.sentAt.IsZero() {
		r.sentAt = now
	}
	left := timeoutMax - now.Sub(r.sentAt)
	if left <= 0 {
		const why = "the write may have been applied a minute ago, and is not sent again because its shard may forget the session"
		return time.Time{}, &fault.Fault{Reason: fault.DeadlineExceeded, Code: codes.DeadlineExceeded, Retry: fault.Never, Message: why}
	}
	return within(r.deadline, left), nil
}

func (r *request) laneOf(route *routes.Route) *session.Lane {
	known := r.routes.Load()
	if r.target.AllShards || slices.ContainsFunc(r.target.Others, func(key string) bool {
		other := known.Of(key)
		return other == nil || other.Shard != route.Shard
	}) {
		return &r.lane
	}
	return route.Lane
}

func (r *request) finishWrite() {
	if r.write != nil {
		r.write.Finish()
		r.write = nil
	}
}

// recover prepares the next attempt, or tells why there is none.
func (r *request) recover(ctx context.Context, f *fault.Fault, asked choice) *Failure {
	var address string
	// If nobody was asked it failed while it was routed, and nothing of the write was sent.
	if asked.node != nil {
		address = asked.node.Address
		r.mayBeApplied = r.mayBeApplied || r.kind == Write && f.MayBeApplied
	}
	r.troubles.note(address, f)
	r.Logger().DebugContext(ctx, "kv: an attempt failed",
		"operation", r.operation(), "keyspace", r.Name, "attempt", r.attempts, "node", address, "error", f.Message)
	if f.Retry == fault.NewSequence {
		// Nothing that was sent under its number will ever be applied: it begins again under another one.
		r.finishWrite()
		r.mayBeApplied, r.header.Began = false, f.Began
	}
	if failure := r.over(ctx, r.Core); failure != nil {
		return failure
	}
	budget := r.attempts == 1 || r.budget.Spend()
	decision := retry.Decide(f, retry.Attempt{Number: r.attempts, Remaining: time.Until(r.deadline), Budget: budget})
	r.avoid = ""
	switch decision.Step {
	case retry.Fail:
		return r.failed(f)
	case retry.TooLate:
		return r.late()
	case retry.Elsewhere, retry.Refresh:
		r.avoid = address
	}
	r.learn(f, asked)
	r.turn++
	r.Pool.Sleep(ctx, min(decision.Pause(), time.Until(r.deadline)))
	// NOT_READY is also a node's answer if it knows another keyspace than the one that a request is bound to.
	if decision.Step == retry.Refresh || r.boundTo != nil && f.Reason == fault.NotReady {
		// If the refresh fails, keep using the cached routes, unless the keyspace was deleted.
		_, missing := r.refresh(ctx, within(r.deadline, r.options.AttemptTimeout))
		if f.Reason == fault.ShardNotFound && missing != nil && missing.Reason == fault.KeyspaceNotFound {
			return r.failed(missing)
		}
	}
	return nil
}

// learn corrects the routes by what the failure says.
func (r *request) learn(f *fault.Fault, asked choice) {
	if f.Hint != nil {
		r.merge(f.Hint)
	}
	// A leader that was never reached may lead all the same.
	if f.Silence == fault.Answered || asked.replica == 0 || asked.node.Standing() == connection.Beyond {
		return
	}
	if route, _ := r.locate(r.routes.Load()); route != nil {
		// Somebody else may have learned of another one meanwhile, which is better.
		route.Leader.CompareAndSwap(asked.replica, 0)
	}
}

// Routes gives them as far as they are known, to plan a request over many shards. It waits until there are some.
func (s *Scope) Routes(ctx context.Context) (*routes.Routes, *Failure) {
	c := s.newCourse(ctx)
	for {
		if failure := c.over(ctx, s.Core); failure != nil {
			return nil, failure
		}
		c.attempts++
		known, f := s.known(ctx, within(c.deadline, s.options.AttemptTimeout))
		if f == nil {
			return known, nil
		}
		c.troubles.note("", f)
		decision := retry.Decide(f, retry.Attempt{Number: c.attempts, Remaining: time.Until(c.deadline), Budget: true})
		switch decision.Step {
		case retry.Fail:
			return nil, c.failed(f)
		case retry.TooLate:
			return nil, c.late()
		}
		s.Pool.Sleep(ctx, min(decision.Pause(), time.Until(c.deadline)))
	}
}

// reachPause is between two rounds over endpoints that are slow; their circuits say when to connect again.
const reachPause = 50 * time.Millisecond

// Reach waits for the first word of the cluster. Any will do: one that is still starting has no keyspace yet.
func (s *Scope) Reach(ctx context.Context) *Failure {
	c := s.newCourse(ctx)
	c.attempts = 1
	if f := s.Pool.AwaitToken(ctx, c.deadline); f != nil {
		if failure := s.Over(ctx); failure != nil && failure.Reason != fault.DeadlineExceeded {
			return failure
		}
		return c.failed(&fault.Fault{Reason: fault.Unauthenticated, Message: f.Message})
	}
	mayAnswer := func(address string) bool { return !s.Pool.Get(address).Refuses() }
	for {
		_, f := s.refresh(ctx, c.deadline)
		if f == nil || f.Silence == fault.Answered && f.Reason != fault.ClusterMismatch && f.Reason != fault.InvalidRequest {
			return nil
		}
		if failure := s.Over(ctx); failure != nil && failure.Reason != fault.DeadlineExceeded {
			return failure
		}
		// What is slow may be this process, so only a refusal by all is told before the time is up.
		isSlow := f.Silence != fault.Answered && slices.ContainsFunc(s.options.Endpoints, mayAnswer)
		if !isSlow || time.Until(c.deadline) <= reachPause {
			return c.failed(f)
		}
		s.Pool.Sleep(ctx, reachPause)
	}
}

func headerOf(reply *pb.PipelineReply) *pb.ResponseHeader {
	switch response := reply.GetResponse().(type) {
	case *pb.PipelineReply_Get:
		return response.Get.GetHeader()
	case *pb.PipelineReply_Put:
		return response.Put.GetHeader()
	case *pb.PipelineReply_Delete:
		return response.Delete.GetHeader()
	case *pb.PipelineReply_CompareAndSet:
		return response.CompareAndSet.GetHeader()
	case *pb.PipelineReply_BatchGet:
		return response.BatchGet.GetHeader()
	case *pb.PipelineReply_BatchWrite:
		return response.BatchWrite.GetHeader()
	case *pb.PipelineReply_Scan:
		return response.Scan.GetHeader()
	case *pb.PipelineReply_TakeSnapshot:
		return response.TakeSnapshot.GetHeader()
	case *pb.PipelineReply_ReleaseSnapshot:
		return response.ReleaseSnapshot.GetHeader()
	case *pb.PipelineReply_DeleteRange:
		return response.DeleteRange.GetHeader()
	case *pb.PipelineReply_Increment:
		return response.Increment.GetHeader()
	case *pb.PipelineReply_TakeTurn:
		return response.TakeTurn.GetHeader()
	default:
		return nil
	}
}
