// Finds a node on which to start or resume a watch. Package kv processes the watch's messages.

package execute

import (
	"cmp"
	"context"
	"time"

	"example.com/kv/internal/connection"
	"example.com/kv/internal/fault"
	"example.com/kv/internal/pb"
	"example.com/kv/internal/timeouts"
	"google.golang.org/grpc/codes"
)

// Between two rounds through the nodes.
const (
	watchPauseMin = 20 * time.Millisecond
	watchPauseMax = time.Second
)

// WatchFailure returns why no node can continue a watch that ended with this fault, or nil if one may.
func WatchFailure(ended *fault.Fault) *Failure {
	// Expired credentials are renewed when the watch resumes.
	if isFinal(ended) && ended.Reason != fault.Unauthenticated {
		return new(course).failed(ended)
	}
	return nil
}

// isBehind tells whether other nodes may know better: while nodes are upgraded some know no watches yet, and one that has
// just started may not know the keyspace.
func isBehind(f *fault.Fault) bool {
	return f.Code == codes.Unimplemented || f.Reason == fault.KeyspaceNotFound
}

func isFinal(f *fault.Fault) bool {
	return f.Silence == fault.Answered && f.Retry == fault.Never && !isBehind(f)
}

// StartWatch gets the time of a request.
func (s *Scope) StartWatch(ctx context.Context, start *pb.StartWatch) (*connection.Watch, *Failure) {
	c := s.newCourse(ctx)
	// By the routes the client learns of its cluster, and of the nodes at which it can go on.
	if _, failure := s.Routes(ctx); failure != nil {
		return nil, failure
	}
	return s.findWatch(ctx, start, c)
}

// ResumeWatch continues a watch that ended with a fault. It tries for as long as the context lasts, unless the cluster
// or the keyspace is gone.
func (s *Scope) ResumeWatch(ctx context.Context, start *pb.StartWatch, ended *fault.Fault) (*connection.Watch, *Failure) {
	if ended != connection.ErrSuspended {
		s.Logger().Info("kv: a watch was interrupted and is resuming", "keyspace", s.Name)
		// A node that ends each watch as soon as it has started must not keep the client spinning.
		s.Pool.Sleep(ctx, watchPauseMin)
	}
	deadline, _ := ctx.Deadline()
	return s.findWatch(ctx, start, course{began: time.Now(), deadline: deadline})
}

func (s *Scope) findWatch(ctx context.Context, start *pb.StartWatch, c course) (*connection.Watch, *Failure) {
	start.Header = &pb.RequestHeader{ClusterId: s.Cluster(), Keyspace: s.wireName()}
	var search watchSearch
	timeout := s.options.AttemptTimeout
	for pause := watchPauseMin; ; pause = min(2*pause, watchPauseMax) {
		var answers []*fault.Fault
		var untrusted *fault.Fault
		for _, node := range s.nodes() {
			if failure := c.over(ctx, s.Core); failure != nil {
				if failure.Reason == fault.DeadlineExceeded && search.evidence != nil {
					return nil, c.failed(search.evidence)
				}
				return nil, failure
			}
			c.attempts++
			began := time.Now()
			deadline := began.Add(timeout)
			if !c.deadline.IsZero() {
				deadline = earlier(c.deadline, deadline)
			}
			watch, f := s.watchAt(ctx, node, start, deadline)
			if f == nil {
				s.noteAnswered(node)
				return watch, nil
			}
			timeout = timeouts.Next(timeout, time.Since(began))
			f = node.WithoutStrangers(f)
			if isFinal(f) {
				return nil, c.failed(f)
			}
			c.troubles.note(node.Address, f)
			if f.Silence != fault.Answered {
				f = node.Mismatch()
			}
			answers = append(answers, f)
			untrusted = cmp.Or(untrusted, node.Untrusted())
		}
		if end := search.afterRound(answers, untrusted, time.Now()); end != nil {
			return nil, c.failed(end)
		}
		if !c.deadline.IsZero() {
			pause = min(pause, time.Until(c.deadline))
		}
		s.Pool.Sleep(ctx, pause)
	}
}

func (s *Scope) watchAt(ctx context.Context, node *connection.Node, start *pb.StartWatch, deadline time.Time) (*connection.Watch, *fault.Fault) {
	link, f := node.Link(ctx, deadline)
	if f != nil {
		return nil, f
	}
	return link.Watch(ctx, start, deadline)
}
